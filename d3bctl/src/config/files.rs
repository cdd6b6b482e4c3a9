//! TOML files in the user's d3b configuration directory.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;

use d3b::fs::{Existing, if_exists, publish};
use directories::ProjectDirs;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Result, at};

/// Returns the configuration directory. `name` is used only in the error.
fn directory(name: &str) -> Result<PathBuf> {
    let missing = || at(name)(io::Error::other("no home directory"));
    Ok(ProjectDirs::from("", "", "d3b").ok_or_else(missing)?.config_dir().to_owned())
}

/// Reads a TOML file, or returns the default if it does not exist.
///
/// # Errors
///
/// Fails if the file is unreadable or malformed.
pub fn load<T: DeserializeOwned + Default>(name: &str) -> Result<T> {
    let Ok(path) = directory(name).map(|directory| directory.join(name)) else { return Ok(T::default()) };
    let Some(text) = if_exists(std::fs::read_to_string(&path)).map_err(at(&path))? else { return Ok(T::default()) };
    toml::from_str(&text).map_err(|error| {
        // The full error would quote the line, which may contain a token.
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let cause = format!("line {}: {}", before.matches('\n').count() + 1, error.message());
        at(path)(io::Error::new(io::ErrorKind::InvalidData, cause))
    })
}

/// Atomically replaces a file, readable only by the user.
///
/// # Errors
///
/// Fails if there is no home directory or the file cannot be written.
pub fn save(name: &str, content: &impl Serialize) -> Result<()> {
    let directory = directory(name)?;
    let text = toml::to_string(content).expect("configuration serializes to TOML");
    std::fs::create_dir_all(&directory).map_err(at(&directory))?;
    let path = directory.join(name);
    publish(&path, 0o600, Existing::Replace, |file| file.write_all(text.as_bytes())).map_err(at(&path))
}

/// Reads, modifies and saves a file under a lock.
///
/// # Errors
///
/// Fails like [`load`] and [`save`].
pub fn update<T: DeserializeOwned + Serialize + Default, R>(name: &str, change: impl FnOnce(&mut T) -> R) -> Result<R> {
    let directory = directory(name)?;
    let lock = std::fs::create_dir_all(&directory).and_then(|()| File::open(&directory)).map_err(at(&directory))?;
    // Some network file systems cannot lock a directory. There, the last writer wins.
    let _ = lock.lock();
    let mut content = load(name)?;
    let result = change(&mut content);
    save(name, &content).map(|()| result)
}
