//! Tests that a download is complete, or leaves the target as it was.

use super::*;
use crate::tests::server::{answer, response};

const CONTENT: &[u8] = b"what the server has";

fn progress() -> Indicator {
    Indicator::hidden()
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
fn a_complete_download_replaces_its_target() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    std::fs::write(&path, b"old").unwrap();
    download(&path, answer("", CONTENT.len(), CONTENT), expected()).unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), CONTENT);
    assert_eq!(names(directory.path()), ["target"]);
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o600, 0o600);
    assert_eq!(mode & 0o111, 0);
}

#[test]
fn a_damaged_download_leaves_the_target_as_it_was() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    std::fs::write(&path, b"old").unwrap();
    let wrong = Expected { digest: Some(Digest::of(b"something else")), ..expected() };
    let error = download(&path, answer("", CONTENT.len(), CONTENT), wrong).unwrap_err();
    assert!(matches!(error, CliError::Corrupt(DownloadCorruption::Digest { .. })), "{error}");
    assert_eq!(error.exit_code(), 9);
    let short = Expected { size: Some(99), digest: None };
    let error = download(&path, answer("", CONTENT.len(), CONTENT), short).unwrap_err();
    assert!(matches!(error, CliError::Corrupt(DownloadCorruption::Size { expected: 99, .. })), "{error}");
    assert_eq!(std::fs::read(&path).unwrap(), b"old");
    assert_eq!(names(directory.path()), ["target"]);
}

#[test]
fn a_download_that_breaks_off_leaves_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    let error = download(&path, answer("", 10 << 20, CONTENT), Expected::default()).unwrap_err();
    assert_eq!(error.exit_code(), 8, "{error}");
    assert!(names(directory.path()).is_empty());
}

#[test]
fn a_link_stays_a_link() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    let link = directory.path().join("link");
    std::fs::write(&path, b"old").unwrap();
    std::os::unix::fs::symlink(&path, &link).unwrap();
    download(&link, answer("", CONTENT.len(), CONTENT), expected()).unwrap();
    assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(std::fs::read(&path).unwrap(), CONTENT);
}

#[test]
fn a_device_stays_a_device() {
    download(Path::new("/dev/null"), answer("", CONTENT.len(), CONTENT), expected()).unwrap();
    assert!(!std::fs::metadata("/dev/null").unwrap().is_file());
}

#[test]
fn a_target_in_a_missing_directory_is_an_error_of_the_file() {
    let error = OutputFile::create(Path::new("/no/such/directory/file")).unwrap_err();
    assert!(matches!(&error, CliError::File { .. }), "{error}");
}

#[test]
fn a_broken_download_is_continued() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    let mut target = OutputFile::resume(&path, &progress()).unwrap();
    // The client would try again after a small body that broke off.
    let error = target.receive(&mut response(answer("", 10 << 20, &CONTENT[..5])), &progress()).unwrap_err();
    assert_eq!(error.exit_code(), 8);
    drop(target);
    assert_eq!(names(directory.path()), ["target.part"]);

    let mut target = OutputFile::resume(&path, &progress()).unwrap();
    assert_eq!(target.length(), 5);
    let rest = &CONTENT[5..];
    target.receive(&mut response(answer("", rest.len(), rest)), &progress()).unwrap();
    target.finish(&expected()).unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), CONTENT);
    assert_eq!(names(directory.path()), ["target"]);
}

#[test]
fn a_damaged_part_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("target");
    std::fs::write(directory.path().join("target.part"), b"WHAT").unwrap();
    let mut target = OutputFile::resume(&path, &progress()).unwrap();
    let rest = &CONTENT[4..];
    target.receive(&mut response(answer("", rest.len(), rest)), &progress()).unwrap();
    assert_eq!(target.finish(&expected()).unwrap_err().exit_code(), 9);
    assert!(names(directory.path()).is_empty());
}

#[test]
fn a_source_has_a_length_a_beginning_and_a_digest() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), CONTENT).unwrap();
    let source = InputFile::open(file.path()).unwrap();
    assert_eq!(source.length, CONTENT.len() as u64);
    assert_eq!(source.beginning(4).unwrap(), b"what");
    assert_eq!(source.beginning(1_000).unwrap(), CONTENT);
    assert_eq!(source.digest(&progress()).unwrap(), Digest::of(CONTENT));
    assert!(InputFile::open(Path::new("/")).is_err(), "a directory is no file");
}
