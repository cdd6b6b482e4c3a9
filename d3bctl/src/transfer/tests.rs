//! Tests that a download either completes or leaves the target unchanged.

use super::*;
use crate::tests::server::{raw_response, response};

const CONTENT: &[u8] = b"what the server has";

fn progress() -> ProgressBar {
    ProgressBar::hidden()
}

fn expected() -> Expected {
    Expected { size: Some(CONTENT.len() as u64), digest: Some(Digest::of(CONTENT)) }
}

fn download(path: &Path, bytes: Vec<u8>, expected: Expected) -> Result<(), CliError> {
    let mut target = OutputFile::create(path)?;
    target.receive(&mut response(bytes), &progress())?;
    target.finish(&expected).map(drop)
}

fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn complete_download_replaces_target() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    std::fs::write(&path, b"old").unwrap();
    download(&path, raw_response("", CONTENT.len(), CONTENT), expected()).unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), CONTENT);
    assert_eq!(names(directory.path()), ["target"]);
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o600, 0o600);
    assert_eq!(mode & 0o111, 0);
}

#[test]
fn corrupt_download_leaves_target_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    std::fs::write(&path, b"old").unwrap();
    let wrong = Expected { digest: Some(Digest::of(b"something else")), ..expected() };
    let error = download(&path, raw_response("", CONTENT.len(), CONTENT), wrong).unwrap_err();
    assert!(error.to_string().starts_with("download is corrupt: expected SHA-256"), "{error}");
    assert_eq!(error.exit_code(), 9);
    let short = Expected { size: Some(99), digest: None };
    let error = download(&path, raw_response("", CONTENT.len(), CONTENT), short).unwrap_err();
    assert!(error.to_string().starts_with("download is corrupt: expected 99 bytes"), "{error}");
    assert_eq!(std::fs::read(&path).unwrap(), b"old");
    assert_eq!(names(directory.path()), ["target"]);
}

#[test]
fn interrupted_download_leaves_no_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    let error = download(&path, raw_response("", 10 << 20, CONTENT), Expected::default()).unwrap_err();
    assert_eq!(error.exit_code(), 8, "{error}");
    assert!(names(directory.path()).is_empty());
}

#[test]
fn preserves_symlinks() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    let link = directory.path().join("link");
    std::fs::write(&path, b"old").unwrap();
    std::os::unix::fs::symlink(&path, &link).unwrap();
    download(&link, raw_response("", CONTENT.len(), CONTENT), expected()).unwrap();
    assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(std::fs::read(&path).unwrap(), CONTENT);
}

#[test]
fn preserves_devices() {
    download(Path::new("/dev/null"), raw_response("", CONTENT.len(), CONTENT), expected()).unwrap();
    assert!(!std::fs::metadata("/dev/null").unwrap().is_file());
}

#[test]
fn missing_directory_is_a_file_error() {
    let error = OutputFile::create(Path::new("/no/such/directory/file")).unwrap_err();
    assert!(matches!(&error, CliError::File { .. }), "{error}");
}

#[test]
fn resumes_interrupted_download() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    let mut target = OutputFile::resume(&path, &progress()).unwrap();
    // Declare a large body, because the client would retry an interrupted small one.
    let error = target.receive(&mut response(raw_response("", 10 << 20, &CONTENT[..5])), &progress()).unwrap_err();
    assert_eq!(error.exit_code(), 8);
    drop(target);
    assert_eq!(names(directory.path()), ["target.part"]);

    let mut target = OutputFile::resume(&path, &progress()).unwrap();
    assert_eq!(target.length(), 5);
    let rest = &CONTENT[5..];
    target.receive(&mut response(raw_response("", rest.len(), rest)), &progress()).unwrap();
    target.finish(&expected()).unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), CONTENT);
    assert_eq!(names(directory.path()), ["target"]);
}

#[test]
fn deletes_corrupt_partial_download() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    std::fs::write(directory.path().join("target.part"), b"WHAT").unwrap();
    let mut target = OutputFile::resume(&path, &progress()).unwrap();
    let rest = &CONTENT[4..];
    target.receive(&mut response(raw_response("", rest.len(), rest)), &progress()).unwrap();
    assert_eq!(target.finish(&expected()).unwrap_err().exit_code(), 9);
    assert!(names(directory.path()).is_empty());
}

#[test]
fn input_file_reports_length_prefix_and_digest() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), CONTENT).unwrap();
    let source = InputFile::open(file.path()).unwrap();
    assert_eq!(source.length, CONTENT.len() as u64);
    assert_eq!(source.prefix(4).unwrap(), b"what");
    assert_eq!(source.prefix(1_000).unwrap(), CONTENT);
    assert_eq!(source.digest(&progress()).unwrap(), Digest::of(CONTENT));
    assert!(InputFile::open(Path::new("/")).is_err(), "a directory is not a file");
}
