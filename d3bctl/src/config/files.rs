//! The files in the user's directory for the configuration of d3b.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;

use directories::ProjectDirs;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::NamedTempFile;

use crate::error::{CliError, at};

/// The directory of the file `name`.
fn directory(name: &str) -> Result<PathBuf, CliError> {
    let missing = || at(name)(io::Error::other("there is no home directory"));
    Ok(ProjectDirs::from("", "", "d3b").ok_or_else(missing)?.config_dir().to_owned())
}

/// Reads a file of TOML. Without the file, the result is the default.
pub fn load<T: DeserializeOwned + Default>(name: &str) -> Result<T, CliError> {
    let Ok(path) = directory(name).map(|directory| directory.join(name)) else { return Ok(T::default()) };
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(T::default()),
        read => read.map_err(at(&path))?,
    };
    toml::from_str(&text).map_err(|error| {
        // The whole error would show the line, which may hold a token.
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let cause = format!("line {}: {}", before.matches('\n').count() + 1, error.message());
        at(path)(io::Error::new(io::ErrorKind::InvalidData, cause))
    })
}

/// Replaces a file. Only the user can read it, and another command never sees half of it.
pub fn save(name: &str, content: &impl Serialize) -> Result<(), CliError> {
    let directory = directory(name)?;
    let text = toml::to_string(content).expect("the configuration can be written as TOML");
    let write = || {
        std::fs::create_dir_all(&directory)?;
        // A temporary file has the rights 0600 from its beginning.
        let mut file = NamedTempFile::new_in(&directory)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(directory.join(name))?;
        Ok(())
    };
    write().map_err(at(directory.join(name)))
}

/// Reads, changes and saves a file. Commands that do this at the same time take turns.
pub fn update<T: DeserializeOwned + Serialize + Default, R>(
    name: &str,
    change: impl FnOnce(&mut T) -> R,
) -> Result<R, CliError> {
    let directory = directory(name)?;
    let lock = std::fs::create_dir_all(&directory).and_then(|()| File::open(&directory)).map_err(at(&directory))?;
    // Some network file systems cannot lock a directory. There, the last command wins.
    let _ = lock.lock();
    let mut content = load(name)?;
    let result = change(&mut content);
    save(name, &content).map(|()| result)
}
