//! Decodes a body of unknown length (RFC 9112, sections 6.3 and 7.1) without a buffer.

use hyper::HeaderMap;
use hyper::header::{CONTENT_LENGTH, TRANSFER_ENCODING};

/// The position in a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decoder {
    /// The body has no chunks, and ends with its connection.
    UntilClose,
    /// In a chunk's size, with the value of its digits so far.
    Size(Option<u64>),
    /// In the rest of that line.
    Extension(u64),
    /// At the line feed that ends it.
    SizeEnd(u64),
    /// In a chunk's data, with this many bytes to go.
    Data(u64),
    /// At the line feed after the data.
    DataEnd,
    /// After the last chunk. Trailers are never forwarded, so they are not read.
    Done,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("it has an invalid chunk")]
pub struct InvalidChunk;

impl Decoder {
    /// Returns the decoder for a response's body, unless its length is known.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let Some(encodings) = headers.get_all(TRANSFER_ENCODING).iter().next_back() else {
            return (!headers.contains_key(CONTENT_LENGTH)).then_some(Self::UntilClose);
        };
        let last = encodings.as_bytes().rsplit(|byte| *byte == b',').next()?;
        let is_chunked = last.trim_ascii().eq_ignore_ascii_case(b"chunked");
        Some(if is_chunked {
            Self::Size(None)
        } else {
            Self::UntilClose
        })
    }

    /// Appends the data in `input` to `data`.
    pub fn decode(&mut self, mut input: &[u8], data: &mut Vec<u8>) -> Result<(), InvalidChunk> {
        while let Some(&byte) = input.first() {
            let mut used = 1;
            *self = match (*self, byte) {
                (Self::Done, _) => break,
                (Self::UntilClose, _) => {
                    data.extend_from_slice(input);
                    break;
                }
                (Self::Size(Some(size)) | Self::Extension(size), b'\r') => Self::SizeEnd(size),
                (Self::Size(Some(size)), b';' | b' ' | b'\t') => Self::Extension(size),
                (Self::Size(size), _) => {
                    let digit = char::from(byte).to_digit(16).ok_or(InvalidChunk)?;
                    let size = size.unwrap_or(0).checked_mul(16).ok_or(InvalidChunk)?;
                    Self::Size(Some(size + u64::from(digit)))
                }
                (Self::SizeEnd(0), b'\n') => Self::Done,
                (Self::SizeEnd(size), b'\n') => Self::Data(size),
                (Self::Data(0), b'\r') => Self::DataEnd,
                (Self::DataEnd, b'\n') => Self::Size(None),
                (Self::Extension(_), b'\n')
                | (Self::SizeEnd(_) | Self::Data(0) | Self::DataEnd, _) => {
                    return Err(InvalidChunk);
                }
                (Self::Extension(size), _) => Self::Extension(size),
                (Self::Data(left), _) => {
                    used = input.len().min(left.try_into().unwrap_or(usize::MAX));
                    data.extend_from_slice(&input[..used]);
                    Self::Data(left - used as u64)
                }
            };
            input = &input[used..];
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(body: &str, step: usize) -> Result<(Vec<u8>, Decoder), InvalidChunk> {
        let (mut decoder, mut data) = (Decoder::Size(None), Vec::new());
        for part in body.as_bytes().chunks(step) {
            decoder.decode(part, &mut data)?;
        }
        Ok((data, decoder))
    }

    #[test]
    fn the_data_is_the_same_wherever_the_reads_end() {
        let body = "1\r\na\r\n0A ;x=\"y\"\r\n0\r\n\r\n56789\r\n0\r\nTrailer: 1\r\n\r\n";
        for step in 1..=body.len() {
            let expected = (b"a0\r\n\r\n56789".to_vec(), Decoder::Done);
            assert_eq!(decode(body, step), Ok(expected), "{step}");
        }
    }

    #[test]
    fn a_malformed_chunk_is_an_error() {
        let huge = "10000000000000000";
        for body in [
            "\r\n",
            "g",
            "1\n",
            "1;\n",
            "1\ra",
            "1\r\nab",
            "1\r\na\r1",
            huge,
        ] {
            assert_eq!(decode(body, 1), Err(InvalidChunk), "{body:?}");
        }
    }
}
