//! Links, which bind a path to a database independently of the file at that path.
//!
//! A [`Marker`] is a pointer, but programs treat it as the data: they copy, delete and replace it. So the library only opens a path
//! if its link and its file agree. A link is either declared in [`DECLARED`], or recorded for the user by `d3bctl link`.
//!
//! A process that cannot see a link cannot use its marker either, so no process uses a link without noticing its loss.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use directories::ProjectDirs;
use serde::{Deserialize, Serialize};

use super::marker::{Marker, MarkerError, file_version, path_variable};
use super::shell_quoted;
use crate::util::fs::{Existing, if_exists, parent_directory, publish, sync_directory};
use crate::{DatabaseName, Digest};

/// The environment variable that declares links, as `DB=PATH` entries separated by `:`. A `*` in `PATH` matches part
/// of one file name, and a `*` in `DB` stands for the same text.
pub const DECLARED: &str = "D3B_LINKS";
/// The environment variable that overrides the directory of [`Records`].
pub const DIRECTORY: &str = "D3B_LINK_DIR";

/// Why a path cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// A path's link and its file disagree. The message names the fixes, because programs show nothing else.
    #[error("{cause} ({})", fixes.join("; "))]
    Mismatch {
        /// What has happened.
        cause: String,
        /// The alternatives, each with its command.
        fixes: Vec<String>,
    },
    /// [`DECLARED`] cannot be parsed.
    #[error("invalid {DECLARED}: expected DB=/ABSOLUTE/PATH in UTF-8, with at most one * in the path, but found {0:?}")]
    Declaration(String),
    /// The marker is unreadable or malformed.
    #[error(transparent)]
    Marker(#[from] MarkerError),
}

/// Returns the marker at `path`, or `None` if that is an ordinary path. It need not exist.
///
/// # Errors
///
/// Fails if only one of the link and the marker exists, or if they disagree.
pub fn resolve(path: &Path) -> Result<Option<Marker>, LinkError> {
    let links = Link::all_of(path)?;
    let marker = Marker::read(path)?;
    let database = marker.as_ref().map(|marker| marker.database.as_str());
    let version = file_version(path).ok();
    let is_for_marker = |link: &Link| Some(link.database.as_str()) == database;
    let is_valid = links.iter().any(|link| is_for_marker(link) && (link.version.is_none() || link.version == version));
    match (links.iter().find(|link| !is_for_marker(link)), database) {
        (Some(link), Some(database)) if is_valid => Err(link.redirected(database)),
        (Some(link), _) => Err(link.marker_lost(marker.is_none() && path.metadata().is_ok_and(|file| file.len() > 0))),
        (None, Some(database)) if !is_valid => {
            Err(links.first().map_or_else(|| not_linked(path, database), Link::marker_rewritten))
        }
        (None, _) => Ok(marker),
    }
}

/// A declared or recorded link.
struct Link {
    path: PathBuf,
    database: String,
    /// The [`file_version`] that the marker must have. `None` if the link is declared, because deployments replace its marker.
    version: Option<String>,
}

impl Link {
    /// Returns the first declaration that covers one of the path's [`names`], or else their records.
    fn all_of(path: &Path) -> Result<Vec<Link>, LinkError> {
        let names = names(path);
        let declared = std::env::var_os(DECLARED).unwrap_or_default().into_string();
        let declared = declared.map_err(|invalid| LinkError::Declaration(invalid.display().to_string()))?;
        if let Some(link) = parse(&declared)?.iter().find_map(|it| it.link_of(&names)) {
            return Ok(vec![link]);
        }
        let Ok(records) = Records::of_user() else { return Ok(Vec::new()) };
        Ok(names.iter().filter_map(|name| records.get(name)).collect())
    }

    /// A symbolic link now leads to a path that is linked to `other`. The fixes must leave that link as it is.
    fn redirected(&self, other: &str) -> LinkError {
        let Link { path, database, .. } = self;
        let cause = format!(
            "{} is linked to database {database}, but now leads to the marker of database {other}",
            path.display()
        );
        let fixes = vec![
            format!("to use {database}, restore the symbolic link"),
            format!("to use {other}, run d3bctl link --force {}", arguments(other, path)),
        ];
        LinkError::Mismatch { cause, fixes }
    }

    /// Only a file that `has_data` may be worth uploading.
    fn marker_lost(&self, has_data: bool) -> LinkError {
        let Link { path, database, version } = self;
        let cause =
            format!("{} is linked to database {database}, but its marker was deleted or replaced", path.display());
        let arguments = arguments(database, path);
        let mut fixes = vec![format!("to use the database as it is, run d3bctl link --force {arguments}")];
        if has_data {
            fixes.push(format!("to replace its data with this file's, first run d3bctl upload --replace {arguments}"));
        }
        fixes.push(match version {
            Some(_) => format!("to leave the cluster, run d3bctl unlink {}", shell_quoted(&path.to_string_lossy())),
            None => format!("to leave the cluster, remove the path from {DECLARED}"),
        });
        LinkError::Mismatch { cause, fixes }
    }

    fn marker_rewritten(&self) -> LinkError {
        let Link { path, database, .. } = self;
        let cause = format!(
            "the marker {} was overwritten or touched, which has not changed database {database}",
            path.display()
        );
        let fixes = vec![
            "to restore older data, run d3bctl rollback".to_owned(),
            format!("to use the database as it is, run d3bctl link {}", arguments(database, path)),
        ];
        LinkError::Mismatch { cause, fixes }
    }
}

fn not_linked(path: &Path, database: &str) -> LinkError {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let shown = path.to_string_lossy();
    let cause = format!(
        "{shown} is a marker for database {database}, but this path is not linked to it; a copied marker holds no data"
    );
    let fixes = vec![
        format!("for a file with the current data, run d3bctl unlink {}", shell_quoted(&shown)),
        format!(
            "to use the live database, run d3bctl link {} as this user, or set {DECLARED}={}",
            arguments(database, &path),
            shell_quoted(&format!("{database}={shown}"))
        ),
    ];
    LinkError::Mismatch { cause, fixes }
}

fn arguments(database: &str, path: &Path) -> String {
    let end_of_options = if database.starts_with('-') { "-- " } else { "" };
    format!("{end_of_options}{} {}", shell_quoted(database), shell_quoted(&path.to_string_lossy()))
}

/// An entry of [`DECLARED`].
#[derive(Debug, PartialEq, Eq)]
struct Declaration<'a> {
    database: &'a str,
    path: &'a str,
}

impl Declaration<'_> {
    /// Returns the link that it declares for a file with these [`names`].
    fn link_of(&self, names: &BTreeSet<PathBuf>) -> Option<Link> {
        let Some((prefix, suffix)) = self.path.split_once('*') else {
            let link = Link { path: self.path.into(), database: self.database.to_owned(), version: None };
            return (!self::names(&link.path).is_disjoint(names)).then_some(link);
        };
        // A relative path has the resolved name of the working directory.
        let (directory, start) = prefix.rsplit_once('/')?;
        let resolved = fs::canonicalize(directory).ok().and_then(|it| Some(format!("{}/{start}", it.to_str()?)));
        names.iter().find_map(|name| {
            let text = name.to_str()?;
            let text =
                text.strip_prefix(prefix).or_else(|| text.strip_prefix(resolved.as_ref()?))?.strip_suffix(suffix)?;
            let link = Link { path: name.clone(), database: self.database.replace('*', text), version: None };
            (!text.contains('/') && text != "..").then_some(link)
        })
    }
}

/// A database name may contain `:` and `=`, but not `/`.
fn parse(mut list: &str) -> Result<Vec<Declaration<'_>>, LinkError> {
    let mut declarations = Vec::new();
    while !list.is_empty() {
        let start = list.find('/').unwrap_or(list.len());
        let (path, rest) = list[start..].split_once(':').unwrap_or((&list[start..], ""));
        let is_valid = !path.is_empty() && path.matches('*').count() <= 1;
        let database = list[..start].strip_suffix('=').filter(|database| !database.is_empty() && is_valid);
        let database = database.ok_or_else(|| LinkError::Declaration(list[..start + path.len()].to_owned()))?;
        declarations.push(Declaration { database, path });
        list = rest;
    }
    Ok(declarations)
}

/// A link that `d3bctl link` has made.
#[derive(Serialize, Deserialize)]
struct Record {
    /// With replacement characters, unless it is valid UTF-8.
    path: String,
    database: DatabaseName,
    /// The marker's [`file_version`].
    marker: String,
}

fn read_record(file: &Path) -> Option<Record> {
    toml::from_slice(&fs::read(file).ok()?).ok()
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

    /// Durably links `path` to `database`, whose marker must be there. Symbolic links are linked along with their targets.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn add(&self, path: &Path, database: &DatabaseName) -> io::Result<()> {
        let marker = file_version(path)?;
        for path in names(path) {
            let record =
                Record { path: path.display().to_string(), database: database.clone(), marker: marker.clone() };
            let text = toml::to_string(&record).map_err(io::Error::other)?;
            publish(&self.file(&path), 0o644, Existing::Replace, |file| file.write_all(text.as_bytes()))?;
        }
        Ok(())
    }

    /// Returns the database that `path` is linked to. The path need not exist.
    pub fn database(&self, path: &Path) -> Option<String> {
        names(path).iter().find_map(|path| self.get(path)).map(|link| link.database)
    }

    /// Durably removes the links of `path`, and of all other names for its file.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        let Some(entries) = if_exists(fs::read_dir(&self.0))? else { return Ok(()) };
        let own = names(path);
        let is_alias = |record: Record| !names(Path::new(&record.path)).is_disjoint(&own);
        let aliases =
            entries.flatten().map(|entry| entry.path()).filter(|file| read_record(file).is_some_and(is_alias));
        for file in aliases.chain(own.iter().map(|name| self.file(name))) {
            if_exists(fs::remove_file(file))?;
        }
        sync_directory(&self.0)
    }

    fn get(&self, path: &Path) -> Option<Link> {
        let record = read_record(&self.file(path))?;
        Some(Link { path: path.to_owned(), database: record.database.to_string(), version: Some(record.marker) })
    }

    fn file(&self, path: &Path) -> PathBuf {
        self.0.join(format!("{}.toml", Digest::of(path.as_os_str().as_bytes())))
    }
}

/// Returns the absolute names of a path: as it is written, with its directory resolved, and fully resolved. A program may replace
/// or redirect any symbolic link along the way, so a link applies to each of them.
fn names(path: &Path) -> BTreeSet<PathBuf> {
    let directory = fs::canonicalize(parent_directory(path)).ok();
    let own = directory.zip(path.file_name()).map(|(directory, name)| directory.join(name));
    [std::path::absolute(path).ok(), own, fs::canonicalize(path).ok()].into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_contain_the_separators() {
        let expected = [Declaration { database: "a:b=", path: "/x=y" }, Declaration { database: "c", path: "/z" }];
        assert_eq!(parse("a:b==/x=y:c=/z").unwrap(), expected);
        for invalid in ["/x", "=/x", "shop", "shop=", "shop=app.db", "shop=data/app.db", "a=/x:/y", "a=/*/*"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn star_matches_within_one_file_name_and_names_the_database() {
        let declaration = Declaration { database: "tenant-*", path: "/tenants/*.db" };
        let database = |path: &str| declaration.link_of(&[path.into()].into()).map(|link| link.database);
        assert_eq!(database("/tenants/ann.db").as_deref(), Some("tenant-ann"));
        assert_eq!((database("/tenants/backup/ann.db"), database("/tenants/ann.db.old")), (None, None));
    }

    #[test]
    fn commands_are_quoted() {
        let message = not_linked(Path::new("/my files/db"), "a;b").to_string();
        assert!(message.contains("d3bctl link 'a;b' '/my files/db'"), "{message}");
    }
}
