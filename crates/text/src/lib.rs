//! Reads text as editors and shells save it. Every text input of SwarmMQ comes through here.
//!
//! A byte order mark is removed, and UTF-16 that has one becomes UTF-8. All other bytes pass
//! unchanged, also the line ends, which the parser of each format knows.

use std::{
    fs::File,
    io::{self, BufRead, ErrorKind, Read},
    path::Path,
};

use encoding_rs::Encoding;
use encoding_rs_io::DecodeReaderBytesBuilder;
use zeroize::Zeroizing;

/// Limit of a file with certificates, a key or a token, in bytes. Real ones are far smaller.
pub const KEY_BYTES_MAX: usize = 64 << 10;
/// Limit of a configuration file, in bytes. The largest is a roster, with 6 MiB of hex digits.
pub const CONFIGURATION_BYTES_MAX: usize = 16 << 20;
/// Bytes of UTF-16 that are decoded at once.
const BUFFER_BYTES: usize = 8 << 10;

/// Reads the file at `path` with [`read`].
pub fn read_file(path: &Path, bytes_max: usize) -> io::Result<Zeroizing<String>> {
    read(File::open(path)?, bytes_max)
}

/// Reads all of `input` with [`read_bytes`]. Fails with [`ErrorKind::InvalidData`] unless the
/// result is UTF-8. No error quotes the text.
pub fn read(input: impl Read, bytes_max: usize) -> io::Result<Zeroizing<String>> {
    let bytes = read_bytes(input, bytes_max)?;
    match str::from_utf8(&bytes) {
        Ok(text) => Ok(Zeroizing::new(text.to_owned())),
        Err(error) => {
            let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            let message = format!("line {line} is not UTF-8; save the file as UTF-8");
            Err(io::Error::new(ErrorKind::InvalidData, message))
        }
    }
}

/// Reads a file of certificates or keys. PEM allows any bytes between its blocks.
pub fn read_pem(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    read_bytes(File::open(path)?, KEY_BYTES_MAX)
}

/// Reads and decodes all of `input`.
///
/// Fails with [`ErrorKind::FileTooLarge`] as soon as the decoded text exceeds `bytes_max`. A text
/// of up to [`KEY_BYTES_MAX`] leaves no copy in memory, so it may contain keys.
pub fn read_bytes(input: impl Read, bytes_max: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(bytes_max.min(KEY_BYTES_MAX) + 1));
    decoder(input)?.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > bytes_max {
        let message = format!("it is larger than the limit of {bytes_max} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Decodes `input` while it arrives. The caller limits what it reads.
pub fn stream<'a>(mut input: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    // The decoder waits for three bytes, which would hold back a shorter first line.
    match Encoding::for_bom(input.fill_buf()?) {
        Some(_) => Ok(Box::new(decoder(input)?)),
        None => Ok(Box::new(input)),
    }
}

fn decoder(input: impl Read) -> io::Result<impl Read> {
    let buffer = Zeroizing::new(vec![0_u8; BUFFER_BYTES]);
    let mut builder = DecodeReaderBytesBuilder::new();
    builder.utf8_passthru(true).strip_bom(true).build_with_buffer(input, buffer)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "caf\u{e9}\r\n\u{1f600}\n";

    fn saved_forms() -> [Vec<u8>; 4] {
        let marked = format!("\u{feff}{TEXT}");
        let little_endian = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        [TEXT.into(), marked.into(), little_endian, big_endian]
    }

    #[test]
    fn every_saved_form_gives_the_same_text_and_has_the_same_limit() {
        for saved in saved_forms() {
            assert_eq!(*read(&saved[..], TEXT.len()).unwrap(), TEXT, "{saved:?}");
            let error = read(&saved[..], TEXT.len() - 1).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::FileTooLarge, "{saved:?}");
            assert_eq!(io::read_to_string(stream(&saved[..]).unwrap()).unwrap(), TEXT);
        }
    }

    #[test]
    fn an_endless_input_is_refused_at_the_limit() {
        let error = read(io::repeat(0), KEY_BYTES_MAX).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than the limit of 65536 bytes");
    }

    #[test]
    fn another_encoding_is_refused_with_its_line_or_kept_as_bytes() {
        let latin_1 = b"secret\ncaf\xe9\n";
        let error = read(&latin_1[..], 100).unwrap_err();
        assert_eq!(error.to_string(), "line 2 is not UTF-8; save the file as UTF-8");
        assert_eq!(*read_bytes(&latin_1[..], 100).unwrap(), latin_1);
    }

    #[test]
    fn a_short_first_line_does_not_wait_for_more() {
        struct Silent;
        impl Read for Silent {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(ErrorKind::WouldBlock.into())
            }
        }
        let input = io::BufReader::new(b"1\n".chain(Silent));
        assert_eq!(stream(input).unwrap().read(&mut [0; 8]).unwrap(), 2);
    }
}
