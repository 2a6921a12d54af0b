//! Tests for frame encoding.

use ringpost_common::error::CloseCode;

use super::*;

#[test]
fn frames_are_final_unmasked_and_have_the_shortest_length() {
    assert_eq!(text(b"hi")[..], *b"\x81\x02hi");
    assert_eq!(binary(b"")[..], *b"\x82\x00");
    assert_eq!(ping(b"p")[..], *b"\x89\x01p");
    assert_eq!(pong(&[7; 125])[..2], *b"\x8a\x7d");
    for (length, head) in [
        (125, &b"\x82\x7d"[..]),
        (126, b"\x82\x7e\x00\x7e"),
        (65535, b"\x82\x7e\xff\xff"),
        (65536, b"\x82\x7f\x00\x00\x00\x00\x00\x01\x00\x00"),
    ] {
        let bytes = binary(&vec![5; length]);
        assert_eq!(bytes[..head.len()], *head, "{length}");
        assert_eq!(bytes.len(), head.len() + length);
        assert!(bytes[head.len()..].iter().all(|&byte| byte == 5));
    }
}

#[test]
fn appended_frames_match_single_frames_and_can_be_split() {
    for length in [0, 125, 126, 65535, 65536] {
        let payload = vec![b'a'; length];
        let frame = text(&payload);
        let mut both = text(b"first").to_vec();
        let start = both.len();
        append_text(&mut both, |both| both.extend(&payload));
        assert_eq!(both[start..], frame, "{length}");
        assert_eq!(split(&both).collect::<Vec<_>>(), [&both[..start], &frame]);
    }
}

#[test]
fn close_frames_contain_a_big_endian_code_and_a_reason() {
    assert_eq!(close(None, "ignored without a code")[..], *b"\x88\x00");
    assert_eq!(
        close(Some(CloseCode::Normal.number()), "bye")[..],
        *b"\x88\x05\x03\xe8bye"
    );
    assert_eq!(
        close(Some(CloseCode::Redirect.number()), "")[..],
        *b"\x88\x02\x10\xd3"
    );
}

#[test]
fn truncates_close_reasons_at_a_character_boundary() {
    assert_eq!(close(Some(1000), &"a".repeat(300)).len(), 2 + 125);
    assert_eq!(
        close(Some(1000), &"a".repeat(123))[4..],
        *"a".repeat(123).as_bytes()
    );
    let euros = close(Some(1000), &format!("a{}", "€".repeat(60)));
    assert_eq!(euros[4..], *format!("a{}", "€".repeat(40)).as_bytes());
    let crabs = close(Some(1000), &"🦀".repeat(31));
    assert_eq!(crabs[4..], *"🦀".repeat(30).as_bytes());
}
