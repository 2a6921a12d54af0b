//! Section 6: text must be valid UTF-8, and invalid text is rejected as early as possible.

use super::case::{
    Case, End, INVALID_UTF8, Step, case, chop, closed, fragments, receive, run, send,
};
use super::raw_ws::{BINARY, ClientFrame, PONG, TEXT};

/// Valid UTF-8, mostly at the boundaries of the encoding ranges.
const VALID_UTF8: [&[u8]; 14] = [
    b"",
    b"Hello-\xc2\xb5@\xc3\x9f\xc3\xb6\xc3\xa4\xc3\xbc\xc3\xa0\xc3\xa1-UTF-8!!",
    b"\xce\xba\xe1\xbd\xb9\xcf\x83\xce\xbc\xce\xb5",
    b"\x00",
    b"\x7f",
    b"\xc2\x80",
    b"\xdf\xbf",
    b"\xe0\xa0\x80",
    b"\xed\x9f\xbf",
    b"\xee\x80\x80",
    b"\xef\xbf\xbd\xef\xbf\xbf",
    b"\xef\xbb\xbfafter a byte order mark",
    b"\xf0\x90\x80\x80",
    b"\xf4\x8f\xbf\xbf",
];

/// Invalid UTF-8 with the index of its first invalid byte. An index equal to the length means that
/// the last character is truncated.
const INVALID_UTF8_AT: [(&[u8], usize); 27] = [
    (b"\x80", 0),
    (b"\xbf\x80", 0),
    (b"\xfe", 0),
    (b"\xff", 0),
    (b"\xc0\xaf", 0),
    (b"\xc1\xbf", 0),
    (b"\xf5\x80\x80\x80", 0),
    (b"\xf8\x88\x80\x80\x80", 0),
    (b"\xfc\x84\x80\x80\x80\x80", 0),
    (b"\xc0 ", 0),
    (b"\xc3 ", 1),
    (b"\xe2 ", 1),
    (b"\xf0 ", 1),
    (b"\xe0\x80\xaf", 1),
    (b"\xe0\x9f\xbf", 1),
    (b"\xf0\x80\x80\xaf", 1),
    (b"\xf0\x8f\xbf\xbf", 1),
    (b"\xf4\x90\x80\x80", 1),
    (b"\xed\xa0\x80", 1),
    (b"\xed\xbf\xbf", 1),
    (b"\xed\xa0\x80\xed\xb0\x80", 1),
    (
        b"\xce\xba\xe1\xbd\xb9\xcf\x83\xce\xbc\xce\xb5\xed\xa0\x80edited",
        12,
    ),
    (
        b"\xce\xba\xe1\xbd\xb9\xcf\x83\xce\xbc\xce\xb5\xf4\x90\x80\x80edited",
        12,
    ),
    (b"\xce", 1),
    (b"\xce\xba\xe1", 3),
    (b"\xce\xba\xe1\xbd", 4),
    (b"\xf0\x9f\xa6", 3),
];

#[test]
fn section_6_invalid_utf8_is_rejected_immediately() {
    let mut cases = Vec::new();
    for text in VALID_UTF8 {
        let name = text.escape_ascii();
        for (mode, size) in [("whole", usize::MAX), ("in fragments of one byte", 1)] {
            cases.push(case(
                format!("6 valid \"{name}\" {mode}"),
                vec![send(&fragments(TEXT, text, size)), receive(TEXT, text)],
                End::Clean,
            ));
        }
        cases.push(case(
            format!("6 valid \"{name}\" in pieces of one byte"),
            vec![chop(&[ClientFrame::text(text)], 1), receive(TEXT, text)],
            End::Clean,
        ));
    }
    for (text, at) in INVALID_UTF8_AT {
        let name = text.escape_ascii();
        let whole = [ClientFrame::text(text)];
        for (mode, step) in [
            ("whole", send(&whole)),
            ("in fragments of one byte", send(&fragments(TEXT, text, 1))),
            ("in pieces of one byte", chop(&whole, 1)),
        ] {
            cases.push(case(
                format!("6 invalid \"{name}\" {mode}"),
                vec![step],
                closed(INVALID_UTF8),
            ));
        }
        if at < text.len() {
            cases.extend(fail_fast(text, at));
        }
    }
    cases.push(case(
        "6 binary need not be UTF-8",
        vec![
            send(&[ClientFrame::binary(b"\xff\xc0")]),
            receive(BINARY, b"\xff\xc0"),
        ],
        End::Clean,
    ));
    run(&cases);
}

/// Returns cases in which the server must reject a message at its first invalid byte, because the
/// rest is never sent.
fn fail_fast(text: &[u8], at: usize) -> Vec<Case> {
    let name = text.escape_ascii();
    let (good, bad) = text.split_at(at);
    let fragments = [
        ClientFrame::text(good).more(),
        ClientFrame::ping("still open"),
        ClientFrame::continuation(&bad[..1]).more(),
    ];
    let frame = ClientFrame::text([text, &[b' '; 50]].concat()).encode();
    let header_bytes = 6;
    let (front, back) = frame[..=header_bytes + at].split_at(header_bytes + at);
    vec![
        case(
            format!("6 \"{name}\" fails within an unfinished message"),
            vec![send(&fragments), receive(PONG, "still open")],
            closed(INVALID_UTF8),
        ),
        case(
            format!("6 \"{name}\" fails within an unfinished frame"),
            vec![Step::Send(front.to_vec()), Step::Send(back.to_vec())],
            closed(INVALID_UTF8),
        ),
    ]
}
