//! Links, which bind a path to a database independently of the file at that path.
//!
//! A [`Marker`] is a pointer, but programs treat it as the data: they copy, delete and replace it. So the library only opens a path
//! if its link and its file agree. A link is either declared in [`DECLARED`], or recorded for the user by `d3bctl link`.
//!
//! A process that cannot see a link cannot use its marker either, so no process uses a link without noticing its loss.

use std::fs::{self, Metadata};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use directories::ProjectDirs;
use glob::{MatchOptions, Pattern};
use serde::{Deserialize, Serialize};

use super::marker::{Marker, MarkerError, path_variable, variable};
use crate::util::fs::{Existing, if_exists, parent_directory, publish, sync_directory};
use crate::{DatabaseName, Digest};

/// The environment variable that declares links, as `DB=PATH` entries separated by `:`. Both parts may be glob patterns.
pub const DECLARED: &str = "D3B_LINKS";
/// The environment variable that overrides the directory of [`Records`].
pub const DIRECTORY: &str = "D3B_LINK_DIR";

/// Why a path cannot be opened. Each message names the fix, because programs show nothing else.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The file is a marker, but its path has no link to that database.
    #[error(
        "{path} is a marker for database {db}, but this path is not linked to it, and a copied marker holds no data (for a \
         file with the current data, run d3bctl unlink {path}; to use the live database, run d3bctl link {db} {path}, or set \
         {DECLARED}={db}={path})"
    )]
    NotLinked {
        /// The marker.
        path: String,
        /// The database that it names.
        db: DatabaseName,
    },
    /// The path is linked, but its file is not a marker.
    #[error(
        "{path} is linked to database {db}, but its marker was deleted or replaced (to use the database as it is, run d3bctl \
         link --force {db} {path}; to keep this file's data instead, first run d3bctl upload --replace {db} {path}; to leave \
         the cluster, {undo})"
    )]
    MarkerLost {
        /// The linked path.
        path: String,
        /// The database's name, or a pattern.
        db: String,
        /// How to remove the link.
        undo: String,
    },
    /// The marker was written after it was linked, as it is by someone who restores a copy of it.
    #[error(
        "the marker {path} was overwritten or touched, which has not changed database {db} (to restore older data, run d3bctl \
         rollback or d3bctl upload --replace; to use the database as it is, run d3bctl link {db} {path})"
    )]
    MarkerRewritten {
        /// The marker.
        path: String,
        /// The database that it names.
        db: DatabaseName,
    },
    /// [`DECLARED`] cannot be parsed.
    #[error("invalid {DECLARED}: expected DB=/ABSOLUTE/PATH, but found {0:?}")]
    Declaration(String),
    /// The marker is unreadable or malformed.
    #[error(transparent)]
    Marker(#[from] MarkerError),
}

/// Returns the marker at `path`, or `None` if that is an ordinary path.
///
/// # Errors
///
/// Fails if only one of the link and the marker exists, or if they disagree.
pub fn resolve(path: &Path) -> Result<Option<Marker>, LinkError> {
    let declared = variable(DECLARED).unwrap_or_default();
    let Ok(path) = fs::canonicalize(path) else { return Ok(None) };
    let declared: Vec<_> = parse(&declared)?.into_iter().filter(|it| it.covers(&path)).collect();
    let record = Records::of_user().ok().and_then(|records| records.get(&path));
    let shown = || path.display().to_string();
    let Some(marker) = Marker::read(&path)? else {
        let (db, undo) = match (declared.first(), record) {
            (Some(link), _) => (link.database.to_owned(), format!("remove the path from {DECLARED}")),
            (None, Some(record)) => (record.database.to_string(), format!("run d3bctl unlink {}", shown())),
            (None, None) => return Ok(None),
        };
        return Err(LinkError::MarkerLost { path: shown(), db, undo });
    };
    if declared.iter().any(|link| matches(link.database, marker.database.as_str())) {
        return Ok(Some(marker));
    }
    match record.filter(|record| declared.is_empty() && record.database == marker.database) {
        Some(record) if path.metadata().is_ok_and(|file| version(&file) == record.marker) => Ok(Some(marker)),
        Some(_) => Err(LinkError::MarkerRewritten { path: shown(), db: marker.database }),
        None => Err(LinkError::NotLinked { path: shown(), db: marker.database }),
    }
}

/// An entry of [`DECLARED`].
#[derive(Debug, PartialEq, Eq)]
struct Declaration<'a> {
    database: &'a str,
    path: &'a str,
}

impl Declaration<'_> {
    /// `path` must be canonical.
    fn covers(&self, path: &Path) -> bool {
        path.to_str().is_some_and(|path| matches(self.path, path))
            || fs::canonicalize(self.path).is_ok_and(|declared| declared == path)
    }
}

/// A database name may contain `:` and `=`, but not `/`.
fn parse(mut list: &str) -> Result<Vec<Declaration<'_>>, LinkError> {
    let mut declarations = Vec::new();
    while !list.is_empty() {
        let start = list.find('/').unwrap_or(list.len());
        let (path, rest) = list[start..].split_once(':').unwrap_or((&list[start..], ""));
        let database = list[..start].strip_suffix('=').filter(|database| !database.is_empty() && !path.is_empty());
        let database = database.ok_or_else(|| LinkError::Declaration(list[..start + path.len()].to_owned()))?;
        declarations.push(Declaration { database, path });
        list = rest;
    }
    Ok(declarations)
}

fn matches(pattern: &str, text: &str) -> bool {
    let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
    pattern == text || Pattern::new(pattern).is_ok_and(|pattern| pattern.matches_with(text, options))
}

/// A link that `d3bctl link` has made.
#[derive(Serialize, Deserialize)]
struct Record {
    /// Only for people who read the file.
    path: String,
    database: DatabaseName,
    /// The marker's [`version`].
    marker: String,
}

/// Changes if a file is written or replaced, but not with its owner or permissions.
fn version(file: &Metadata) -> String {
    format!("inode {}, modified {}.{:09}", file.ino(), file.mtime(), file.mtime_nsec())
}

/// A directory with one file for each linked path. It is outside the program's directories, which the program may copy or delete.
#[derive(Debug)]
pub struct Records(PathBuf);

impl Records {
    /// Returns the records in [`DIRECTORY`], or else in the user's state directory.
    ///
    /// # Errors
    ///
    /// Fails if the user has no home directory.
    pub fn of_user() -> io::Result<Records> {
        let default = || {
            let user = ProjectDirs::from("", "", "d3b")?;
            Some(user.state_dir().unwrap_or(user.data_local_dir()).join("links"))
        };
        let directory = path_variable(DIRECTORY).or_else(default);
        std::path::absolute(directory.ok_or_else(|| io::Error::other("there is no home directory"))?).map(Records)
    }

    /// Returns the directory's absolute path.
    pub fn directory(&self) -> &Path {
        &self.0
    }

    /// Creates the directory, unless it exists.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn create(&self) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)
    }

    /// Durably links `path` to `database`, whose marker must be there. If `path` is a symbolic link, its target is linked too.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn add(&self, path: &Path, database: &DatabaseName) -> io::Result<()> {
        let marker = version(&path.metadata()?);
        for path in names(path) {
            let record =
                Record { path: path.display().to_string(), database: database.clone(), marker: marker.clone() };
            let text = toml::to_string(&record).map_err(io::Error::other)?;
            publish(&self.file(&path), 0o644, Existing::Replace, |file| file.write_all(text.as_bytes()))?;
        }
        Ok(())
    }

    /// Returns the database that `path` is linked to. The path need not exist.
    pub fn database(&self, path: &Path) -> Option<DatabaseName> {
        names(path).find_map(|path| self.get(&path)).map(|record| record.database)
    }

    /// Durably removes the link of `path`, if it has one.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        for path in names(path) {
            if if_exists(fs::remove_file(self.file(&path)))?.is_some() {
                sync_directory(&self.0)?;
            }
        }
        Ok(())
    }

    fn get(&self, path: &Path) -> Option<Record> {
        toml::from_slice(&fs::read(self.file(path)).ok()?).ok()
    }

    fn file(&self, path: &Path) -> PathBuf {
        self.0.join(format!("{}.toml", Digest::of(path.as_os_str().as_bytes())))
    }
}

/// Returns the canonical paths that `path` has now, and would have after a regular file has replaced it.
fn names(path: &Path) -> impl Iterator<Item = PathBuf> {
    let directory = parent_directory(path);
    let directory = fs::canonicalize(directory).or_else(|_| std::path::absolute(directory));
    let own = directory.ok().zip(path.file_name()).map(|(directory, name)| directory.join(name));
    let target = fs::canonicalize(path).ok().filter(|target| Some(target) != own.as_ref());
    own.into_iter().chain(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_contain_the_separators() {
        let expected = [Declaration { database: "a:b=", path: "/x=y" }, Declaration { database: "c", path: "/z" }];
        assert_eq!(parse("a:b==/x=y:c=/z").unwrap(), expected);
        for invalid in ["/x", "=/x", "shop", "shop=", "shop=app.db", "shop=data/app.db", "a=/x:/y"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn star_stays_within_one_directory() {
        assert!(matches("/releases/*/app.db", "/releases/7/app.db"));
        assert!(!matches("/releases/*/app.db", "/releases/7/backup/app.db"));
        assert!(matches("/[1]/app.db", "/[1]/app.db"));
    }
}
