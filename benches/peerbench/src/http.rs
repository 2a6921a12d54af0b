//! Reads the HTTP/1.1 messages of the echo app and its clients. Chunked bodies are not supported.

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use crate::error::Error;

/// A request or a response. Its buffers are reused for all messages on a connection.
#[derive(Default)]
pub struct Message {
    /// The start line and the headers.
    pub head: String,
    pub body: Vec<u8>,
}

impl Message {
    /// Replaces this message with the next one from `input`.
    pub async fn read(&mut self, input: &mut (impl AsyncBufRead + Unpin)) -> Result<(), Error> {
        self.head.clear();
        while !self.head.ends_with("\r\n\r\n") {
            if input.read_line(&mut self.head).await? == 0 {
                return Err(Error::Closed);
            }
        }
        let length = self.header("content-length").map_or(Ok(0), str::parse);
        let length = length.map_err(|_| Error::unexpected(self.head.as_bytes()))?;
        self.body.resize(length, 0);
        input.read_exact(&mut self.body).await?;
        Ok(())
    }

    /// Returns the value of the first header called `name`.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        let (_, value) = headers.find(|(found, _)| found.eq_ignore_ascii_case(name))?;
        Some(value.trim())
    }
}
