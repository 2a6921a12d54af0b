//! Fuzzes the WebSocket frame decoder.

use ringpost_protocol::websocket::frame::{
    CLOSE_REASON_BYTES_MAX, CONTROL_BYTES_MAX, Decoder, Event, FrameLimits, Violation,
    close_code_is_valid,
};

const LIMITS: FrameLimits = FrameLimits {
    message_bytes_max: 300,
    fragments_max: 5,
};

/// The input is one byte that selects compression and the chunk size, followed by frames. The
/// decoded events must respect the limits, and must not depend on the chunking.
pub fn frame(data: &[u8]) {
    let Some((&first, stream)) = data.split_first() else {
        return;
    };
    let accepts_deflate = first & 1 == 0;
    let expected = decode(accepts_deflate, [stream]);
    check(&expected);
    let size = usize::from(first >> 1).clamp(1, 31);
    assert_eq!(decode(accepts_deflate, stream.chunks(size)), expected);
    // Also try chunks of 1, 2, 3, ... bytes.
    let mut rest = stream;
    let growing = (1..).map_while(|size: usize| {
        let (chunk, after) = rest.split_at(size.min(rest.len()));
        rest = after;
        (!chunk.is_empty()).then_some(chunk)
    });
    assert_eq!(decode(accepts_deflate, growing), expected);
}

type Decoded = (Vec<Event>, Result<bool, Violation>);

/// Returns the decoded events, along with either the violation or whether the input ended on a
/// message boundary.
fn decode<'a>(accepts_deflate: bool, chunks: impl IntoIterator<Item = &'a [u8]>) -> Decoded {
    let mut decoder = Decoder::new(accepts_deflate);
    let mut events = Vec::new();
    for chunk in chunks {
        for event in decoder.decode(&LIMITS, &mut chunk.to_vec()) {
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

fn check((events, outcome): &Decoded) {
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
    if let Err(violation) = outcome {
        assert!(violation.reason.len() <= CLOSE_REASON_BYTES_MAX);
    }
}
