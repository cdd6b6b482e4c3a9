//! Local files for uploads and downloads.
//!
//! A download is written to a temporary file in the target's directory, then verified, synced and renamed. The target
//! is therefore always either the old file or the complete new one.

pub(crate) mod journals;
pub(crate) mod names;

use std::ffi::OsString;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read, Seek as _, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use d3b::client::{Body, Response};
use d3b::fs::parent_directory;
use d3b::{Digest, Hasher};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use tempfile::TempPath;

use crate::error::{CliError, Exit, Result, at, temporary};
use crate::output::progress::ProgressBar;
use crate::signals::Unfinished;

/// Buffer size for file I/O.
pub const BUFFER_BYTES: usize = 256 << 10;

/// Maximum length of a chain of symbolic links, as in Linux.
const LINKS_MAX: usize = 40;

/// Follows symbolic links to the name of a file, which need not exist. SQLite keeps a database's journals next to that name.
///
/// # Errors
///
/// Fails if a link cannot be read, or the links form a loop.
pub fn resolve(path: &Path) -> Result<PathBuf> {
    let mut target = path.to_owned();
    for _ in 0..=LINKS_MAX {
        if !target.is_symlink() {
            return Ok(target);
        }
        target = parent_directory(&target).join(target.read_link().map_err(at(&target))?);
    }
    Err(at(path)(Errno::LOOP.into()))
}

/// Returns the device and inode, which identify a file under all of its names.
pub fn identity(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// Names another process that has the file open. Sees only the processes that `/proc` shows to this user.
pub fn find_user(file: &Metadata) -> Option<String> {
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok().filter(|pid| *pid != std::process::id())?;
        let mut descriptors = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        descriptors.find(|fd| fs::metadata(fd.path()).is_ok_and(|open| identity(&open) == identity(file)))?;
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        Some(format!("process {pid} ({})", name.trim().escape_debug()))
    })
}

/// Takes a POSIX lock on the whole file, which conflicts with SQLite's. Returns false if another process is in the way. Closing any
/// descriptor of the file releases the lock.
///
/// # Errors
///
/// Fails if the file system has no such locks.
pub fn try_lock(file: &File, operation: FlockOperation) -> io::Result<bool> {
    match fcntl_lock(file, operation) {
        Ok(()) => Ok(true),
        Err(Errno::AGAIN | Errno::ACCESS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns true if the path is `-`, meaning standard input or output.
pub fn is_standard_stream(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Checks a default download path. Only explicitly named files may be overwritten.
///
/// # Errors
///
/// Fails if the path exists.
pub fn default_target(path: PathBuf) -> Result<PathBuf> {
    let cause = format!("{} already exists", path.display());
    let hint = "to overwrite it, specify the file name explicitly";
    if path.exists() { Err(Exit::Conflict.with_hint(cause, hint)) } else { Ok(path) }
}

/// Hashes a file from its current position to the end.
///
/// # Errors
///
/// Fails on I/O errors.
pub fn digest_rest(file: &mut dyn Read, progress: &ProgressBar) -> io::Result<Hasher> {
    d3b::fs::hash_file(progress.wrap_read(file), &mut |_| Ok(()))
}

/// Passes a response body to `write` as it arrives.
///
/// # Errors
///
/// Fails if the response is interrupted or `write` fails.
pub fn for_each_chunk(response: &mut Response, mut write: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match response.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(read) => write(&buffer[..read])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(response.interrupted(&error).into()),
        }
    }
}

/// A file to upload.
#[derive(Debug)]
pub struct InputFile {
    /// A regular file.
    pub file: File,
    /// In bytes.
    pub length: u64,
}

impl InputFile {
    /// Opens a file. Standard input (`-`) and pipes are first copied to a temporary file, so that the upload can be
    /// retried.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn open(path: &Path) -> Result<InputFile> {
        if is_standard_stream(path) {
            return InputFile::copy_of(&mut io::stdin().lock(), CliError::Input);
        }
        let mut file = File::open(path).map_err(at(path))?;
        let metadata = file.metadata().map_err(at(path))?;
        if metadata.is_file() {
            return Ok(InputFile { file, length: metadata.len() });
        }
        // For a directory, the read fails with the appropriate error.
        InputFile::copy_of(&mut file, at(path))
    }

    /// # Errors
    ///
    /// Fails if the temporary file cannot be created or the copy fails.
    pub fn copy_of(reader: &mut dyn Read, error: impl FnOnce(io::Error) -> CliError) -> Result<InputFile> {
        let mut file = tempfile::tempfile().map_err(temporary)?;
        let length = io::copy(reader, &mut file).map_err(error)?;
        file.rewind().map_err(temporary)?;
        Ok(InputFile { file, length })
    }

    /// Reads up to `length` bytes from the start of the file.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn prefix(&self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length.min(usize::try_from(self.length).unwrap_or(length))];
        self.file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    /// Rewinds the file and returns it.
    ///
    /// # Errors
    ///
    /// Fails if seeking fails.
    pub fn rewound(&self) -> io::Result<&File> {
        (&self.file).rewind()?;
        Ok(&self.file)
    }

    /// Computes the digest that is sent ahead of the file. It lets the server reject an upload that was corrupted in
    /// transit or modified while being sent.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the file has shrunk.
    pub fn digest(&self, progress: &ProgressBar) -> io::Result<Digest> {
        let hasher = digest_rest(&mut self.rewound()?.take(self.length), progress)?;
        if hasher.length() < self.length { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(hasher.finish()) }
    }

    /// # Errors
    ///
    /// Fails if the file handle cannot be duplicated.
    pub fn body(&self) -> io::Result<Body> {
        Ok(Body::file(self.file.try_clone()?, self.length))
    }

    pub fn into_body(self) -> Body {
        Body::file(self.file, self.length)
    }
}

/// The size and digest that the server declared for a download.
#[derive(Debug, Clone, Copy, Default)]
pub struct Expected {
    /// In bytes.
    pub size: Option<u64>,
    pub digest: Option<Digest>,
}

impl Expected {
    pub fn of(response: &Response) -> Expected {
        Expected { size: response.number("content-length"), digest: response.digest() }
    }

    /// # Errors
    ///
    /// Fails if the size or digest differs from the expected value.
    pub fn check(&self, hasher: Hasher) -> Result<()> {
        if let Some(size) = self.size.filter(|size| *size != hasher.length()) {
            return Err(CliError::corrupt(&format!("expected {size} bytes, received {}", hasher.length())));
        }
        let found = hasher.finish();
        let Some(digest) = self.digest.filter(|digest| *digest != found) else { return Ok(()) };
        Err(CliError::corrupt(&format!("expected SHA-256 {digest}, received {found}")))
    }
}

/// A download's destination.
#[derive(Debug)]
pub struct OutputFile {
    file: File,
    kind: OutputKind,
    /// For error messages.
    path: PathBuf,
    /// Covers the file's current contents.
    hasher: Hasher,
}

#[derive(Debug)]
enum OutputKind {
    /// Standard output, a pipe or a device, which must not be replaced by a file.
    Stream,
    /// A temporary file that is renamed to `target` when complete. Without `_unfinished`, it survives an interruption
    /// so that the download can be resumed.
    Part { part: TempPath, target: PathBuf, _unfinished: Option<Unfinished> },
}

impl OutputFile {
    /// Opens a file, a device, or standard output (`-`).
    ///
    /// # Errors
    ///
    /// Fails if the destination cannot be opened or created.
    pub fn create(path: &Path) -> Result<OutputFile> {
        let (file, kind) = if is_standard_stream(path) {
            (io::stdout().as_fd().try_clone_to_owned().map_err(CliError::Output)?.into(), OutputKind::Stream)
        } else if path.exists() && !path.is_file() {
            (OpenOptions::new().write(true).open(path).map_err(at(path))?, OutputKind::Stream)
        } else {
            // Replace the target of a symbolic link, and not the link.
            let target = resolve(path)?;
            let mut builder = tempfile::Builder::new();
            builder.prefix(".d3bctl-").permissions(Permissions::from_mode(0o666));
            let (file, part) = builder.tempfile_in(parent_directory(&target)).map_err(at(path))?.into_parts();
            (file, OutputKind::Part { _unfinished: Some(Unfinished::new(&part)), part, target })
        };
        Ok(OutputFile { file, kind, path: path.to_owned(), hasher: Hasher::new() })
    }

    /// Opens `FILE.part` to resume an earlier download, creating it if necessary.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn resume(target: &Path, progress: &ProgressBar) -> Result<OutputFile> {
        let path = with_suffix(target, ".part");
        let mut file = OpenOptions::new().read(true).append(true).create(true).open(&path).map_err(at(&path))?;
        let hasher = digest_rest(&mut file, progress).map_err(at(&path))?;
        let mut part = TempPath::try_from_path(&path).map_err(at(&path))?;
        part.disable_cleanup(true);
        let kind = OutputKind::Part { part, target: target.to_owned(), _unfinished: None };
        Ok(OutputFile { file, kind, path, hasher })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Gives the download the owner and permissions of another file.
    ///
    /// # Errors
    ///
    /// Fails like [`d3b::fs::copy_access`].
    pub fn copy_access(&self, original: &Metadata) -> Result<()> {
        d3b::fs::copy_access(original, &self.file).map_err(at(&self.path))
    }

    /// Returns the number of bytes written so far.
    pub fn length(&self) -> u64 {
        self.hasher.length()
    }

    pub fn can_restart(&self) -> bool {
        matches!(self.kind, OutputKind::Part { .. })
    }

    /// Discards everything written so far. Requires [`OutputFile::can_restart`].
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn restart(&mut self) -> Result<()> {
        self.hasher = Hasher::new();
        self.file.set_len(0).and_then(|()| self.file.rewind()).map_err(at(&self.path))
    }

    /// Writes a response body.
    ///
    /// # Errors
    ///
    /// Fails if the response is interrupted or writing fails.
    pub fn receive(&mut self, response: &mut Response, progress: &ProgressBar) -> Result<()> {
        for_each_chunk(response, |chunk| self.write(chunk).map(|()| progress.set_position(self.length())))
    }

    /// # Errors
    ///
    /// Fails if the file or standard output cannot be written.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.hasher.update(bytes);
        let written = self.file.write_all(bytes);
        if is_standard_stream(&self.path) { written.map_err(CliError::Output) } else { written.map_err(at(&self.path)) }
    }

    /// Verifies, syncs and renames the download, and returns its length.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if verification fails. A corrupt download is deleted.
    pub fn finish(self, expected: &Expected) -> Result<u64> {
        let length = self.length();
        let checked = expected.check(self.hasher).map(|()| length);
        let OutputKind::Part { mut part, target, _unfinished } = self.kind else { return checked };
        if checked.is_err() {
            part.disable_cleanup(false);
            return checked;
        }
        self.file.sync_all().map_err(at(&self.path))?;
        part.persist(&target).map_err(|error| at(&target)(error.error))?;
        d3b::fs::sync_directory(parent_directory(&target)).map_err(at(&target))?;
        Ok(length)
    }
}

/// Appends `suffix` to a path.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    [path.as_os_str(), suffix.as_ref()].into_iter().collect::<OsString>().into()
}

#[cfg(test)]
mod tests;
