//! The directory of a journal as an interface, and its stand-in for tests and the simulator.

use std::collections::BTreeMap;

/// One directory. An error is a sentence for operators; the operation may be tried again.
pub trait Files {
    /// Names of all files.
    fn list(&mut self) -> Result<Vec<String>, String>;

    /// Content of a file. Empty if it is missing or lost for good.
    fn read(&mut self, name: &str) -> Result<Vec<u8>, String>;

    /// Writes at `offset`, and creates the file if it is missing. Returns the length that it had.
    ///
    /// * `is_durable`: the bytes must be synced within a second.
    fn write(
        &mut self,
        name: &str,
        offset: u64,
        bytes: &[u8],
        is_durable: bool,
    ) -> Result<u64, String>;

    /// Replaces a file.
    ///
    /// * `is_durable`: also after a power cut, it must have the old or the new content.
    fn replace(&mut self, name: &str, bytes: &[u8], is_durable: bool) -> Result<(), String>;

    /// Removes a file, if it exists.
    fn remove(&mut self, name: &str) -> Result<(), String>;
}

/// Files in memory.
#[derive(Clone, Debug, Default)]
pub struct MemoryFiles {
    /// Content by name.
    pub files: BTreeMap<String, Vec<u8>>,
    /// Writes fail half way.
    pub is_full: bool,
}

impl Files for MemoryFiles {
    fn list(&mut self) -> Result<Vec<String>, String> {
        Ok(self.files.keys().cloned().collect())
    }

    fn read(&mut self, name: &str) -> Result<Vec<u8>, String> {
        Ok(self.files.get(name).cloned().unwrap_or_default())
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8], _: bool) -> Result<u64, String> {
        let file = self.files.entry(name.to_owned()).or_default();
        let old_bytes = file.len() as u64;
        file.resize(offset as usize, 0);
        file.extend_from_slice(if self.is_full { &bytes[..bytes.len() / 2] } else { bytes });
        if self.is_full { Err("no space left".to_owned()) } else { Ok(old_bytes) }
    }

    fn replace(&mut self, name: &str, bytes: &[u8], _: bool) -> Result<(), String> {
        if self.is_full {
            return Err("no space left".to_owned());
        }
        self.files.insert(name.to_owned(), bytes.to_vec());
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), String> {
        self.files.remove(name);
        Ok(())
    }
}
