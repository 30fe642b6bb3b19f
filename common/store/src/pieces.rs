//! A stream with an explicit end: length-prefixed pieces, then an end marker.
//!
//! ```text
//! piece   length u32, not 0 | bytes          end   0 u32
//! ```
//! Integers are little-endian. A task streams an array through a pipe to the process that stores
//! it. A closed pipe only shows that its writer is gone. The end marker shows that the array is
//! complete.

use std::io::{self, ErrorKind, Read, Write};

/// The usual length of a piece: one chunk, the unit of hashing and writing.
const PIECE_BYTES: usize = 1 << 20;

/// Writes a byte stream as length-prefixed pieces.
#[derive(Debug)]
pub struct PiecesWriter<W> {
    out: W,
    /// Room for the length prefix, then the buffered bytes.
    piece: Vec<u8>,
}

const LENGTH_PREFIX_BYTES: usize = 4;

impl<W: Write> PiecesWriter<W> {
    pub fn new(out: W) -> Self {
        Self { out, piece: vec![0; LENGTH_PREFIX_BYTES] }
    }

    /// Appends bytes. They are buffered until a piece is full.
    ///
    /// # Errors
    /// The reader is gone, or the write fails.
    pub fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let room = LENGTH_PREFIX_BYTES + PIECE_BYTES - self.piece.len();
            let (now, rest) = bytes.split_at(bytes.len().min(room));
            self.piece.extend_from_slice(now);
            bytes = rest;
            if self.piece.len() == LENGTH_PREFIX_BYTES + PIECE_BYTES {
                self.write_piece()?;
            }
        }
        Ok(())
    }

    /// Writes the buffered bytes and the end marker.
    ///
    /// # Errors
    /// As [`push`](Self::push).
    pub fn finish(mut self) -> io::Result<()> {
        if self.piece.len() > LENGTH_PREFIX_BYTES {
            self.write_piece()?;
        }
        // An empty piece is the end marker.
        self.write_piece()
    }

    fn write_piece(&mut self) -> io::Result<()> {
        let length = u32::try_from(self.piece.len() - LENGTH_PREFIX_BYTES).unwrap_or(u32::MAX);
        self.piece[..LENGTH_PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
        let sent = self.out.write_all(&self.piece);
        self.piece.truncate(LENGTH_PREFIX_BYTES);
        sent
    }
}

/// Reads the bytes of a stream of pieces. A missing end marker is an error.
#[derive(Debug)]
pub struct PiecesReader<R> {
    source: R,
    /// The unread bytes of the current piece.
    remaining_in_piece: u32,
    ended: bool,
}

impl<R: Read> PiecesReader<R> {
    /// `source` must be at the start of a stream.
    pub const fn new(source: R) -> Self {
        Self { source, remaining_in_piece: 0, ended: false }
    }
}

impl<R: Read> Read for PiecesReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if into.is_empty() {
            return Ok(0);
        }
        if self.remaining_in_piece == 0 && !self.ended {
            let mut length = [0; LENGTH_PREFIX_BYTES];
            self.source.read_exact(&mut length).map_err(explain_early_eof)?;
            self.remaining_in_piece = u32::from_le_bytes(length);
            self.ended = self.remaining_in_piece == 0;
        }
        if self.ended {
            return Ok(0);
        }
        let most = into.len().min(self.remaining_in_piece as usize);
        match self.source.read(&mut into[..most])? {
            0 => Err(explain_early_eof(ErrorKind::UnexpectedEof.into())),
            read => {
                self.remaining_in_piece -= u32::try_from(read).unwrap_or(self.remaining_in_piece);
                Ok(read)
            }
        }
    }
}

fn explain_early_eof(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof => io::Error::new(
            ErrorKind::UnexpectedEof,
            "the task or program that was writing it stopped early",
        ),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(parts: &[&[u8]], finish: bool) -> Vec<u8> {
        let mut out = Vec::new();
        let mut writer = PiecesWriter::new(&mut out);
        for part in parts {
            writer.push(part).unwrap();
        }
        if finish {
            writer.finish().unwrap();
        }
        out
    }

    fn read(stream: &[u8]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        PiecesReader::new(stream).read_to_end(&mut bytes).map(|_| bytes)
    }

    #[test]
    fn byte_stream_with_an_end_marker_is_read_back_unchanged() {
        let large: Vec<u8> = (0..3 * PIECE_BYTES + 7).map(|at| (at / 11) as u8).collect();
        for parts in [&[&large[..]][..], &[&large[..5], &large[5..]], &[], &[b""], &[b"x"]] {
            assert_eq!(read(&written(parts, true)).unwrap(), parts.concat());
        }
        assert_eq!(written(&[b"abc"], true), [3, 0, 0, 0, b'a', b'b', b'c', 0, 0, 0, 0]);
        assert_eq!(written(&[&large[..PIECE_BYTES]], true).len(), PIECE_BYTES + 8);
    }

    #[test]
    fn stream_without_its_end_marker_is_an_error() {
        let whole = written(&[&[7; PIECE_BYTES + 9]], true);
        for end in [0, 3, 4, 100, PIECE_BYTES + 4, PIECE_BYTES + 6, whole.len() - 1] {
            let error = read(&whole[..end]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::UnexpectedEof, "{end}");
        }
        assert_eq!(read(&written(&[b"abc"], false)).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }
}
