//! The frame decoder.

use ringpost_protocol::websocket::frame::{
    CLOSE_REASON_BYTES_MAX, CONTROL_BYTES_MAX, Decoder, Event, FrameLimits, Violation,
    close_code_is_valid,
};

const LIMITS: FrameLimits = FrameLimits {
    message_bytes_max: 300,
    fragments_max: 5,
};

/// Input: one byte that selects the compression and the size of the pieces, then frames. The events must not depend on the
/// pieces, and must be within the limits.
pub fn frame(data: &[u8]) {
    let Some((&first, stream)) = data.split_first() else {
        return;
    };
    let takes_deflated = first & 1 == 0;
    let whole = decode(takes_deflated, [stream]);
    check(&whole);
    let size = usize::from(first >> 1).clamp(1, 31);
    assert_eq!(decode(takes_deflated, stream.chunks(size)), whole);
    // The pieces grow from one byte.
    let mut rest = stream;
    let growing = (1..).map_while(|size: usize| {
        let (piece, after) = rest.split_at(size.min(rest.len()));
        rest = after;
        (!piece.is_empty()).then_some(piece)
    });
    assert_eq!(decode(takes_deflated, growing), whole);
}

type Decoded = (Vec<Event>, Result<bool, Violation>);

/// Returns the events, and either whether the last message is complete, or the violation.
fn decode<'a>(takes_deflated: bool, pieces: impl IntoIterator<Item = &'a [u8]>) -> Decoded {
    let mut decoder = Decoder::of_client(takes_deflated);
    let mut events = Vec::new();
    for piece in pieces {
        for event in decoder.decode(&LIMITS, &mut piece.to_vec()) {
            match event {
                Ok(event) => events.push(event),
                Err(violation) => return (events, Err(violation)),
            }
        }
        if let Some(Event::Close(_)) = events.last() {
            return (events, Ok(true));
        }
    }
    (events, Ok(decoder.is_idle()))
}

fn check((events, ended): &Decoded) {
    for event in events {
        match event {
            Event::Text(text) => {
                assert!(text.len() <= LIMITS.message_bytes_max);
                assert!(std::str::from_utf8(text).is_ok());
            }
            Event::Binary(bytes) => assert!(bytes.len() <= LIMITS.message_bytes_max),
            Event::Ping(bytes) | Event::Pong(bytes) => assert!(bytes.len() <= CONTROL_BYTES_MAX),
            Event::Close(None) => {}
            Event::Deflated(message) => {
                if let Ok(event) = message.inflate(LIMITS.message_bytes_max, || false) {
                    assert!(!matches!(event, Event::Deflated(_)));
                    check(&(vec![event], Ok(true)));
                }
            }
            Event::Close(Some((code, reason))) => {
                assert!(close_code_is_valid(*code));
                assert!(reason.len() <= CLOSE_REASON_BYTES_MAX);
            }
        }
    }
    if let Err(violation) = ended {
        assert!(violation.reason.len() <= CLOSE_REASON_BYTES_MAX);
    }
}
