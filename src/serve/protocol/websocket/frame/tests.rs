//! Decoder tests, one per protocol rule.

use super::*;
use CloseCode::{InvalidUtf8, Protocol, TooBig};

pub const LIMITS: FrameLimits = FrameLimits {
    message_bytes_max: 1 << 20,
    fragments_max: 64,
};
/// The second header byte of a masked frame with a 16-bit length.
const MASKED_16: u8 = 0xfe;
/// The second header byte of a masked frame with a 64-bit length.
const MASKED_64: u8 = 0xff;
const MASK: [u8; 4] = [0x37, 0xfa, 0x21, 0x3d];

/// Builds a masked frame with the shortest length encoding. `first` is the first header byte (FIN,
/// RSV and opcode).
pub fn masked(first: u8, mask: [u8; 4], payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![first];
    match payload.len() {
        length @ 0..126 => bytes.push(0x80 | u8::try_from(length).unwrap()),
        length @ 126..65536 => {
            bytes.push(MASKED_16);
            bytes.extend(u16::try_from(length).unwrap().to_be_bytes());
        }
        length => {
            bytes.push(MASKED_64);
            bytes.extend((length as u64).to_be_bytes());
        }
    }
    bytes.extend(mask);
    bytes.extend(
        payload
            .iter()
            .zip(mask.iter().cycle())
            .map(|(byte, key)| byte ^ key),
    );
    bytes
}

fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    masked(first, MASK, payload)
}

/// Decodes `chunks` in order. Returns the events and the violation, if any.
pub fn decode_chunks<'a>(
    decoder: &mut Decoder,
    limits: &FrameLimits,
    chunks: impl IntoIterator<Item = &'a [u8]>,
) -> (Vec<Event>, Option<Violation>) {
    let mut events = Vec::new();
    for chunk in chunks {
        for event in decoder.decode(limits, &mut chunk.to_vec()) {
            match event {
                Ok(event) => events.push(event),
                Err(violation) => return (events, Some(violation)),
            }
        }
        if let Some(Event::Close(_)) = events.last() {
            break;
        }
    }
    (events, None)
}

/// Decodes a stream both in one call and byte by byte, and asserts that the results match.
fn decode_with(limits: &FrameLimits, stream: &[u8]) -> Result<Vec<Event>, CloseCode> {
    let whole = decode_chunks(&mut Decoder::new(false), limits, [stream]);
    let bytewise = decode_chunks(&mut Decoder::new(false), limits, stream.chunks(1));
    assert_eq!(whole, bytewise);
    match whole {
        (_, Some(violation)) => {
            assert!(violation.reason.len() <= CLOSE_REASON_BYTES_MAX);
            Err(violation.code)
        }
        (events, None) => Ok(events),
    }
}

fn decode(frames: &[Vec<u8>]) -> Result<Vec<Event>, CloseCode> {
    decode_with(&LIMITS, &frames.concat())
}

/// Returns the decoder's heap usage, in bytes.
fn heap_bytes(decoder: &Decoder) -> usize {
    let current = decoder.frame.iter().map(|frame| &frame.message);
    let messages = current.chain(&decoder.data);
    messages.map(|message| message.bytes.capacity()).sum()
}

fn text(payload: &str) -> Event {
    Event::Text(Bytes::copy_from_slice(payload.as_bytes()))
}

#[test]
fn decoder_is_small_and_frees_memory_between_messages() {
    assert!(size_of::<Decoder>() <= 120, "{}", size_of::<Decoder>());
    let stream = [frame(0x01, b"ab"), frame(0x89, b"ping"), frame(0x80, b"cd")].concat();
    for size in 1..stream.len() {
        let mut decoder = Decoder::new(false);
        for (index, chunk) in stream.chunks(size).enumerate() {
            assert_eq!(decoder.is_idle(), index == 0);
            decode_chunks(&mut decoder, &LIMITS, [chunk]);
        }
        assert!(decoder.is_idle());
        assert_eq!(heap_bytes(&decoder), 0);
    }
}

#[test]
fn decodes_complete_frames_in_order() {
    let events = decode(&[
        frame(0x81, "Zoë 🦀".as_bytes()),
        frame(0x82, &[0, 0xff, 0x80]),
        frame(0x89, b"are you there"),
        frame(0x8a, b""),
        frame(0x81, b""),
        frame(0x88, b"\x03\xe8bye"),
    ]);
    assert_eq!(
        events.unwrap(),
        [
            text("Zoë 🦀"),
            Event::Binary(Bytes::from_static(&[0, 0xff, 0x80])),
            Event::Ping(Bytes::from_static(b"are you there")),
            Event::Pong(Bytes::new()),
            text(""),
            Event::Close(Some((1000, "bye".to_owned()))),
        ]
    );
}

#[test]
fn decodes_every_length_encoding() {
    for length in [0, 1, 125, 126, 127, 128, 65535, 65536, 70000] {
        let payload: Vec<u8> = (0..=250).cycle().take(length).collect();
        let events = decode(&[frame(0x82, &payload)]).unwrap();
        assert_eq!(events, [Event::Binary(Bytes::from(payload))]);
    }
}

#[test]
fn control_frames_may_come_between_fragments() {
    let events = decode(&[
        frame(0x01, "a€".as_bytes()),
        frame(0x89, b"1"),
        frame(0x00, b""),
        frame(0x8a, b"2"),
        frame(0x80, b"b"),
        frame(0x02, b""),
        frame(0x80, b""),
    ]);
    assert_eq!(
        events.unwrap(),
        [
            Event::Ping(Bytes::from_static(b"1")),
            Event::Pong(Bytes::from_static(b"2")),
            text("a€b"),
            Event::Binary(Bytes::new())
        ]
    );
}

#[test]
fn any_reserved_bit_is_rejected() {
    for rsv in [0x40, 0x20, 0x10, 0x70] {
        for opcode in [0x1, 0x2, 0x8, 0x9, 0xa] {
            assert_eq!(decode(&[frame(0x80 | rsv | opcode, b"")]), Err(Protocol));
        }
    }
}

#[test]
fn reserved_opcodes_are_rejected() {
    for opcode in (0x3..=0x7).chain(0xb..=0xf) {
        assert_eq!(decode(&[frame(0x80 | opcode, b"")]), Err(Protocol));
        assert_eq!(decode(&[frame(opcode, b"")]), Err(Protocol));
    }
}

#[test]
fn unmasked_frames_are_rejected_at_the_header() {
    for first in [0x81, 0x82, 0x88, 0x89, 0x8a, 0x01] {
        for head in [&[first, 0][..], &[first, 5], &[first, 126, 1, 0]] {
            assert_eq!(decode_with(&LIMITS, head), Err(Protocol));
        }
    }
}

#[test]
fn non_minimal_lengths_are_rejected() {
    for length in [0_u16, 1, 125] {
        let stream = [&[0x82, MASKED_16][..], &length.to_be_bytes(), &MASK].concat();
        assert_eq!(decode_with(&LIMITS, &stream), Err(Protocol));
    }
    for length in [0_u64, 125, 126, 65535] {
        let stream = [&[0x82, MASKED_64][..], &length.to_be_bytes(), &MASK].concat();
        assert_eq!(decode_with(&LIMITS, &stream), Err(Protocol));
    }
}

#[test]
fn lengths_with_the_top_bit_set_are_rejected() {
    let header_with_length =
        |length: u64| [&[0x82, MASKED_64][..], &length.to_be_bytes(), &MASK].concat();
    assert_eq!(
        decode_with(&LIMITS, &header_with_length(1 << 63)),
        Err(Protocol)
    );
    assert_eq!(
        decode_with(&LIMITS, &header_with_length(u64::MAX)),
        Err(Protocol)
    );
    assert_eq!(
        decode_with(&LIMITS, &header_with_length((1 << 63) - 1)),
        Err(TooBig)
    );
    let unlimited = FrameLimits {
        message_bytes_max: usize::MAX,
        fragments_max: usize::MAX,
    };
    assert_eq!(
        decode_with(&unlimited, &header_with_length((1 << 63) - 1)),
        Ok(vec![])
    );
}

#[test]
fn a_control_frame_over_125_bytes_is_rejected() {
    for first in [0x88, 0x89, 0x8a] {
        assert_eq!(decode(&[frame(first, &[0; 126])]), Err(Protocol));
        assert_eq!(decode(&[frame(first, &vec![0; 65_536])]), Err(Protocol));
    }
    assert!(decode(&[frame(0x89, &[0; 125])]).is_ok());
}

#[test]
fn a_fragmented_control_frame_is_rejected() {
    for first in [0x08, 0x09, 0x0a] {
        assert_eq!(decode(&[frame(first, b"")]), Err(Protocol));
    }
}

#[test]
fn a_new_message_inside_an_unfinished_one_is_rejected() {
    for first in [0x01, 0x02, 0x81, 0x82] {
        let new = frame(first, b"b");
        assert_eq!(decode(&[frame(0x01, b"a"), new.clone()]), Err(Protocol));
        assert_eq!(
            decode(&[frame(0x02, b""), frame(0x89, b""), new]),
            Err(Protocol)
        );
    }
}

#[test]
fn a_continuation_without_a_message_is_rejected() {
    for first in [0x00, 0x80] {
        let continuation = frame(first, b"");
        assert_eq!(decode(std::slice::from_ref(&continuation)), Err(Protocol));
        assert_eq!(decode(&[frame(0x81, b"done"), continuation]), Err(Protocol));
        assert_eq!(
            decode(&[frame(0x01, b"a"), frame(0x80, b"b"), frame(first, b"c")]),
            Err(Protocol)
        );
    }
}

#[test]
fn close_payload_is_empty_or_starts_with_a_code() {
    assert_eq!(decode(&[frame(0x88, b"")]), Ok(vec![Event::Close(None)]));
    assert_eq!(decode(&[frame(0x88, b"\x03")]), Err(Protocol));
    let longest = [&b"\x03\xe8"[..], &[b'r'; 123]].concat();
    let event = Event::Close(Some((1000, "r".repeat(123))));
    assert_eq!(decode(&[frame(0x88, &longest)]), Ok(vec![event]));
}

#[test]
fn only_valid_close_codes_are_accepted() {
    for code in 0..=u16::MAX {
        let valid = (1000..=1003).contains(&code)
            || (1007..=1014).contains(&code)
            || (3000..=4999).contains(&code);
        let mut stream = frame(0x88, &code.to_be_bytes());
        let events = Decoder::new(false).decode(&LIMITS, &mut stream);
        let outcome = events
            .into_iter()
            .map(|event| event.map_err(|violation| violation.code));
        let expected = if valid {
            Ok(Event::Close(Some((code, String::new()))))
        } else {
            Err(Protocol)
        };
        assert_eq!(outcome.collect::<Vec<_>>(), [expected], "{code}");
    }
}

#[test]
fn a_close_reason_that_is_not_utf8_is_rejected_with_1007() {
    assert_eq!(decode(&[frame(0x88, b"\x03\xe8\xff")]), Err(InvalidUtf8));
    assert_eq!(
        decode(&[frame(0x88, b"\x03\xe8ab\xe2\x82")]),
        Err(InvalidUtf8)
    );
}

#[test]
fn invalid_utf8_is_rejected_at_its_first_invalid_byte() {
    // Each prefix becomes irrecoverably invalid at its last byte, and no earlier.
    for prefix in [
        &b"\x80"[..],
        b"\xc0",
        b"\xc1",
        b"\xf5",
        b"\xff",
        b"\xc3\x28",
        b"\xe0\x9f",
        b"\xe2\x28",
        b"\xe2\x82\x28",
        b"\xed\xa0",
        b"\xf0\x8f",
        b"\xf4\x90",
        b"\xf0\x9f\x28",
        b"\xf0\x9f\xa6\x28",
        b"ok so far \xce\xba\xe1\xbd\xb9\xf4\x90",
    ] {
        let (open, last) = prefix.split_at(prefix.len() - 1);
        for fin in [0x80, 0] {
            let mut stream = frame(fin | 0x01, &[prefix, b"and much more"].concat());
            stream.truncate(6 + open.len());
            assert_eq!(decode_with(&LIMITS, &stream), Ok(vec![]), "{prefix:x?}");
            stream.push(last[0] ^ MASK[open.len() % 4]);
            assert_eq!(
                decode_with(&LIMITS, &stream),
                Err(InvalidUtf8),
                "{prefix:x?}"
            );
        }
        let fragments = [frame(0x01, open), frame(0x89, b"\xff"), frame(0x00, last)];
        assert_eq!(decode(&fragments), Err(InvalidUtf8), "{prefix:x?}");
    }
}

#[test]
fn characters_may_span_fragments_but_must_be_complete() {
    let crab = "🦀".as_bytes();
    for cut in 1..4 {
        let (front, back) = crab.split_at(cut);
        let whole = decode(&[frame(0x01, front), frame(0x00, b""), frame(0x80, back)]);
        assert_eq!(whole, Ok(vec![text("🦀")]));
        assert_eq!(decode(&[frame(0x81, front)]), Err(InvalidUtf8));
        assert_eq!(
            decode(&[frame(0x01, front), frame(0x80, b"")]),
            Err(InvalidUtf8)
        );
        assert_eq!(
            decode(&[frame(0x01, front), frame(0x80, b"a")]),
            Err(InvalidUtf8)
        );
    }
}

#[test]
fn binary_messages_and_pings_need_not_be_utf8() {
    let events = decode(&[
        frame(0x02, b"\xff"),
        frame(0x89, b"\xfe"),
        frame(0x80, b"\xfd"),
    ]);
    let ping = Event::Ping(Bytes::from_static(b"\xfe"));
    assert_eq!(
        events.unwrap(),
        [ping, Event::Binary(Bytes::from_static(b"\xff\xfd"))]
    );
}

#[test]
fn size_limit_is_exact_and_enforced_at_the_header() {
    let limits = FrameLimits {
        message_bytes_max: 300,
        fragments_max: 8,
    };
    let exact = frame(0x82, &[1; 300]);
    assert_eq!(decode_with(&limits, &exact).unwrap().len(), 1);
    let over = frame(0x82, &[1; 301]);
    assert_eq!(
        decode_with(&limits, &over[..8]),
        Err(TooBig),
        "the header is sufficient"
    );

    let fragments = [frame(0x02, &[1; 200]), frame(0x80, &[1; 100])].concat();
    assert_eq!(decode_with(&limits, &fragments).unwrap().len(), 1);
    let fragments = [&frame(0x02, &[1; 200])[..], &frame(0x80, &[1; 101])[..6]].concat();
    assert_eq!(decode_with(&limits, &fragments), Err(TooBig));

    let tiny = FrameLimits {
        message_bytes_max: 0,
        fragments_max: 1,
    };
    let stream = [frame(0x81, b""), frame(0x89, &[0; 125])].concat();
    assert_eq!(
        decode_with(&tiny, &stream).unwrap().len(),
        2,
        "control frames do not count"
    );
    assert_eq!(decode_with(&tiny, &frame(0x81, b"a")), Err(TooBig));
}

#[test]
fn empty_fragments_count_toward_the_fragment_limit() {
    let limits = FrameLimits {
        message_bytes_max: 300,
        fragments_max: 3,
    };
    let exact = [frame(0x01, b""), frame(0x00, b""), frame(0x80, b"")].concat();
    assert_eq!(decode_with(&limits, &exact.repeat(5)).unwrap().len(), 5);
    let over = [
        frame(0x01, b""),
        frame(0x00, b""),
        frame(0x00, b""),
        frame(0x80, b""),
    ]
    .concat();
    assert_eq!(decode_with(&limits, &over), Err(TooBig));
}

#[test]
fn a_header_alone_reserves_almost_no_memory() {
    let limits = FrameLimits {
        message_bytes_max: 1 << 30,
        fragments_max: 8,
    };
    for first in [0x82, 0x02] {
        let mut header = vec![first, MASKED_64];
        header.extend((1_u64 << 30).to_be_bytes());
        header.extend(MASK);
        let mut decoder = Decoder::new(false);
        decode_chunks(&mut decoder, &limits, [&header[..]]);
        decode_chunks(&mut decoder, &limits, [&b"x"[..]]);
        assert!(heap_bytes(&decoder) <= 16 * 1024);
        decode_chunks(&mut decoder, &limits, [&vec![0; 100_000][..]]);
        decode_chunks(&mut decoder, &limits, [&vec![0; 100_000][..]]);
        assert!(heap_bytes(&decoder) <= 400_002);
    }
}

#[test]
fn small_fragments_reserve_at_most_twice_their_size() {
    let mut decoder = Decoder::new(false);
    decode_chunks(&mut decoder, &LIMITS, [&frame(0x01, b"a")[..]]);
    for count in 2..=64 {
        decode_chunks(&mut decoder, &LIMITS, [&frame(0x00, b"a")[..]]);
        // The minimum allocation is 8 bytes.
        assert!(heap_bytes(&decoder) <= (2 * count).max(8));
    }
}

#[test]
fn masking_an_encoded_frame_yields_a_client_frame() {
    for length in [0, 2, 126, 70_000] {
        let payload = vec![5; length];
        let masked = super::masked(&super::binary(&payload), MASK);
        assert_eq!(masked[..], frame(0x82, &payload)[..]);
    }
}

#[test]
fn first_limits_apply_only_to_the_first_message() {
    let subsequent_limits = FrameLimits {
        message_bytes_max: 2,
        ..LIMITS
    };
    let mut stream = [frame(0x89, b""), frame(0x81, b"abc"), frame(0x81, b"abc")].concat();
    // The second message is rejected based on its header alone.
    stream.pop();
    let events = Decoder::new(false).decode_with_first(&LIMITS, &subsequent_limits, &mut stream);
    assert_eq!(events[1], Ok(text("abc")));
    assert!(matches!(events[2..], [Err(_)]), "{events:?}");
}

#[test]
fn fragment_limit_scales_with_the_size_limit() {
    let fragments = |bytes| FrameLimits::for_message_size(bytes).fragments_max;
    assert_eq!([100, 65_536, 1 << 20].map(fragments), [1024, 1024, 16_384]);
}
