//! Tests with intact, truncated, modified and unrelated files.

use super::*;
use d3b::DatabaseId;

const IMAGE: &[u8] = &[7; 70_000];
const CATALOGUE: &[u8] = b"not really a database";
const CAT: &[u8] = b"a cat";

fn file(bytes: &[u8]) -> File {
    File { sha256: Digest::of(bytes), size: bytes.len() as u64 }
}

fn header() -> Header {
    let database = |name: &str, id: String, bytes: &[u8]| ArchivedDatabase {
        name: name.to_owned(),
        id,
        slot: 11,
        fingerprint: String::new(),
        contents: None,
        corruption: None,
        file: file(bytes),
    };
    Header {
        format: FORMAT,
        d3b: "0.1.0".to_owned(),
        execution: 1,
        cluster: "c".to_owned(),
        time: "2026-11-24T00:00:00Z".to_owned(),
        slot: 14,
        time_ms: 5,
        from: 10,
        from_ms: 3,
        members: vec![ArchivedMember { id: 1, peer: "127.0.0.1:1".to_owned(), role: "voter".to_owned() }],
        databases: vec![
            database("schemas", DatabaseId::catalogue().to_string(), CATALOGUE),
            database("shop", Digest::of(b"shop").to_string(), IMAGE),
        ],
        omitted: Vec::new(),
        lost: Default::default(),
        renames: Vec::new(),
        blobs: vec![file(CAT)],
        log: LogRange { first: 8, last: 14 },
    }
}

/// Writes the databases under the IDs of [`header`], followed by `listed`.
fn begin(listed: &Header) -> ArchiveWriter<Vec<u8>> {
    let mut writer = ArchiveWriter::begin(Vec::new(), listed.bytes()).unwrap();
    for (database, mut bytes) in header().databases.iter().zip([CATALOGUE, IMAGE]) {
        assert_eq!(writer.database(&database.id, bytes.len() as u64, &mut bytes).unwrap(), database.file);
    }
    writer.header(listed).unwrap();
    writer
}

fn archive(header: &Header) -> Vec<u8> {
    let mut writer = begin(header);
    writer.blob(&header.blobs[0], &mut &*CAT).unwrap();
    writer.log(8, 12, b"five records").unwrap();
    writer.log(13, 14, b"two records").unwrap();
    writer.finish().unwrap()
}

fn check(bytes: &[u8]) -> Result<Header, ArchiveError> {
    verify(&mut &*bytes, &mut |_, _| {})
}

/// Returns the header, and the name and content of each part.
fn read_parts(from: &mut &[u8]) -> Result<(Header, Vec<(String, Vec<u8>)>), ArchiveError> {
    let mut parts = Vec::new();
    let header = read(from, &mut |item| {
        match item {
            Item::Begin(Part::Database(id), _) => parts.push((id.to_string(), Vec::new())),
            Item::Begin(Part::Blob(file), _) => parts.push((file.size.to_string(), Vec::new())),
            Item::Begin(Part::Log(log), _) => parts.push((format!("{} to {}", log.first, log.last), Vec::new())),
            Item::Bytes(bytes) => parts.last_mut().unwrap().1.extend_from_slice(bytes),
            Item::Preface(_) | Item::Header(_) | Item::End => {}
        }
        Ok(())
    })?;
    Ok((header, parts))
}

#[test]
fn round_trip() {
    let bytes = archive(&header());
    let (found, seen) = read_parts(&mut bytes.as_slice()).unwrap();
    assert_eq!(found, header());
    let names: Vec<&str> = seen.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, [&found.databases[0].id, &found.databases[1].id, "5", "8 to 12", "13 to 14"]);
    assert!(seen[1].1 == IMAGE && seen[2].1 == CAT);
    assert_eq!((header().slot_min(), header().bytes()), (11, 70_026));
}

#[test]
fn stops_reading_at_end_of_archive() {
    let both = [archive(&header()), archive(&header())].concat();
    let mut rest = both.as_slice();
    for _ in 0..2 {
        read_parts(&mut rest).unwrap();
    }
    assert!(rest.is_empty());
    assert!(matches!(check(&both), Err(ArchiveError::Corrupt(_))));
}

#[test]
fn rejects_truncation_at_any_offset() {
    let bytes = archive(&header());
    for end in 0..bytes.len() {
        assert!(check(&bytes[..end]).is_err(), "cut at {end} of {}", bytes.len());
    }
    assert!(matches!(check(&bytes[..bytes.len() - 3]), Err(ArchiveError::Truncated(_))));
    assert!(check(&bytes).is_ok());
}

#[test]
fn bit_flips_are_detected_or_harmless() {
    let bytes = archive(&header());
    let read = |mut bytes: &[u8]| read_parts(&mut bytes);
    let whole = read(&bytes).unwrap();
    let mut harmless = 0;
    for at in 0..bytes.len() {
        let mut bytes = bytes.clone();
        bytes[at] ^= 0x10;
        // Some bits in a zstd frame do not affect its content, such as the window size or the choice between equal
        // matches.
        if let Ok(found) = read(&bytes) {
            assert!(found == whole, "flipped at {at}");
            harmless += 1;
        }
    }
    assert!(harmless * 10 < bytes.len(), "{harmless} of {}", bytes.len());
}

#[test]
fn rejects_other_files_and_formats() {
    assert!(matches!(check(b"SQLite format 3\0"), Err(ArchiveError::NotAnArchive(_) | ArchiveError::Corrupt(_))));
    assert!(check(b"").is_err());
    assert!(matches!(check(&ending_with_header_of(9, 0)), Err(ArchiveError::Format(9))));
}

/// Returns the start of an archive, up to the tar header that announces a backup header of `length` bytes.
fn ending_with_header_of(format: u32, length: u64) -> Vec<u8> {
    let entry = |name, length| {
        let mut entry = tar::Header::new_ustar();
        entry.set_path(name).unwrap();
        entry.set_size(length);
        entry.set_cksum();
        entry.as_bytes().to_vec()
    };
    let preface = format!("{:512}", serde_json::to_string(&Preface { format, bytes: 0 }).unwrap());
    zstd::encode_all([entry(PREFACE, 512), preface.into_bytes(), entry(HEADER, length)].concat().as_slice(), 0).unwrap()
}

#[test]
fn rejects_oversized_header_without_reading_it() {
    let without_content = |length| check(&ending_with_header_of(FORMAT, length));
    assert!(matches!(without_content(HEADER_BYTES_MAX), Err(ArchiveError::Truncated(_))));
    assert!(matches!(without_content(HEADER_BYTES_MAX + 1), Err(ArchiveError::Corrupt(_))));
}

#[test]
fn rejects_inconsistent_headers() {
    let bad: [&dyn Fn(&mut Header); 9] = [
        &|it| it.databases[1].file.size += 1,
        &|it| it.databases[1].file.sha256 = Digest::of(b""),
        &|it| it.databases.truncate(1),
        &|it| it.databases[1].id = it.databases[0].id.clone(),
        &|it| it.databases[1].slot = 15,
        &|it| it.databases[1].id = "../../etc/passwd".to_owned(),
        &|it| it.databases.swap(0, 1),
        &|it| it.from = 5,
        &|it| it.slot = 15,
    ];
    for (number, change) in bad.into_iter().enumerate() {
        let mut header = header();
        change(&mut header);
        assert!(matches!(check(&archive(&header)), Err(ArchiveError::Corrupt(_))), "{number}");
    }
}

#[test]
fn writer_rejects_file_that_does_not_match_header() {
    let header = header();
    let mut writer = begin(&header);
    assert!(writer.blob(&header.blobs[0], &mut &b"a bat"[..]).is_err());
    assert!(writer.blob(&header.blobs[0], &mut &b"a"[..]).is_err());
}
