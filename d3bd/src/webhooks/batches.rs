//! Splits a database's changes into request bodies.

use std::collections::VecDeque;

use d3b::Slot;
use d3b::json::Style;
use d3b::sink::{SinkFormat, StoredSink};
use d3b_replica::{ChangedEntry, Changes, SinkPage};

use super::debezium;
use crate::api::database::changes::{EntryEncoder, FeedItem, items};

/// Maximum body size, unless the body is a single line. Many receivers reject more than 100 kB.
pub(super) const BODY_BYTES_MAX: usize = 64 << 10;

/// The position of a line in a sink's output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, derive_more::Display)]
#[display("{slot}.{index}")]
pub(super) struct LinePosition {
    pub slot: Slot,
    /// Zero-based index among the sink's lines for this slot.
    pub index: usize,
}

impl LinePosition {
    pub(super) fn first_of(slot: Slot) -> LinePosition {
        LinePosition { slot, index: 0 }
    }
}

/// The payload of one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Batch {
    /// Empty if the batch only advances past changes that were filtered out.
    pub body: Vec<u8>,
    /// Position of the first line.
    pub first: LinePosition,
    /// Where to resume once the receiver acknowledges this batch.
    pub after: LinePosition,
    /// Whether the batch contains a gap notice.
    pub has_gap: bool,
}

/// Packs changes into batches, starting at `from`. Stops once the batches total at least `bytes_max` bytes.
pub(super) fn pack(sink: &StoredSink, read: &SinkPage, from: LinePosition, bytes_max: usize) -> VecDeque<Batch> {
    let mut packer = Packer::new(sink, bytes_max);
    if let Some(slot) = read.gap {
        packer.open.has_gap = true;
        packer.add_notice(slot, "gap");
    }
    for entry in &read.page.entries {
        let skipped = if entry.slot == from.slot { from.index } else { 0 };
        if !packer.add(entry, items(entry, sink.target.table.as_deref()), skipped) {
            return packer.closed;
        }
    }
    packer.finish()
}

/// Builds the final batch for a sink whose database was dropped at `slot`.
pub(super) fn pack_dropped(sink: &StoredSink, slot: Slot) -> VecDeque<Batch> {
    let mut packer = Packer::new(sink, usize::MAX);
    packer.add_notice(slot, "dropped");
    packer.finish()
}

struct Packer<'s> {
    sink: &'s StoredSink,
    closed: VecDeque<Batch>,
    /// Total body size of `closed`.
    closed_bytes: usize,
    /// Packing stops once `closed_bytes` reaches this.
    bytes_max: usize,
    open: Batch,
}

impl Packer<'_> {
    fn new(sink: &StoredSink, bytes_max: usize) -> Packer<'_> {
        Packer { sink, closed: VecDeque::new(), closed_bytes: 0, bytes_max, open: Batch::default() }
    }

    /// Adds a notice that does not come from a log entry.
    fn add_notice(&mut self, slot: Slot, op: &'static str) {
        let position = self.sink.source.offset().position(slot);
        let entry =
            ChangedEntry { slot, position, time_ms: d3b::time::now_ms(), account: None, changes: Changes::default() };
        self.add(&entry, [FeedItem::Notice(op)].into_iter(), 0);
    }

    /// Adds an entry's lines, skipping the first `skipped`. Returns false if it stopped early because `bytes_max` was
    /// reached.
    fn add(&mut self, entry: &ChangedEntry, items: impl Iterator<Item = FeedItem>, skipped: usize) -> bool {
        let is_debezium = self.sink.target.format == SinkFormat::Debezium;
        let encoder = EntryEncoder::new(entry, if is_debezium { debezium::STYLE } else { Style::default() });
        // Bytes in the open batch that belong to earlier entries.
        let mut earlier = self.open.body.len();
        let mut line = Vec::new();
        for (index, item) in items.filter(|item| !is_debezium || debezium::has_event(*item)).enumerate().skip(skipped) {
            let here = LinePosition { slot: entry.slot, index };
            if is_debezium {
                debezium::write(&mut line, &self.sink.db, &encoder, index, item);
            } else {
                encoder.write(&mut line, item);
                line.push(b'\n');
            }
            while !self.open.body.is_empty() && (is_debezium || self.open.body.len() + line.len() >= BODY_BYTES_MAX) {
                // Split an entry only if it does not fit in a batch of its own.
                match std::mem::take(&mut earlier) {
                    0 => self.close(self.open.body.len(), here),
                    length => self.close(length, LinePosition::first_of(entry.slot)),
                }
                if self.closed_bytes >= self.bytes_max {
                    return false;
                }
            }
            if self.open.body.is_empty() {
                self.open.first = here;
            }
            self.open.body.append(&mut line);
        }
        self.open.after = LinePosition::first_of(entry.slot.next());
        true
    }

    /// Closes the open batch after `length` bytes. The remainder, from `after` on, opens the next batch.
    fn close(&mut self, length: usize, after: LinePosition) {
        let next = Batch { body: self.open.body.split_off(length), first: after, after, has_gap: false };
        self.closed.push_back(Batch { after, ..std::mem::replace(&mut self.open, next) });
        self.closed_bytes += length;
    }

    fn finish(mut self) -> VecDeque<Batch> {
        if self.open != Batch::default() {
            self.closed.push_back(self.open);
        }
        self.closed
    }
}

#[cfg(test)]
mod tests {
    use d3b::sink::{SinkProgress, SinkSource, SinkTarget};
    use d3b::{DatabaseId, DatabaseName, Value};
    use d3b_replica::{ChangedRow, ChangedTable, ChangesPage};
    use serde_json::json;

    use super::*;

    fn sink(format: SinkFormat, table: Option<&str>) -> StoredSink {
        let target = SinkTarget { format, table: table.map(str::to_owned), ..SinkTarget::default() };
        let db = DatabaseName::new("shop").unwrap();
        let source = SinkSource::Database(DatabaseId::catalogue());
        StoredSink { id: 1, db, source, target, is_paused: false, progress: SinkProgress::default() }
    }

    /// Builds an entry that inserts numbered rows with strings of the given lengths.
    fn entry(slot: u64, lengths: &[usize]) -> ChangedEntry {
        let columns = vec![Some("n".to_owned()), Some("x".to_owned())];
        let rows = lengths.iter().zip(0..).map(|(length, n)| ChangedRow {
            rowids: [0; 2],
            table: 0,
            old: None,
            new: Some(vec![Value::Integer(n), Value::Text("x".repeat(*length))]),
        });
        let tables = vec![ChangedTable { name: "t".to_owned(), columns, booleans: Vec::new() }];
        let changes = Changes { tables, rows: rows.collect(), ..Changes::default() };
        ChangedEntry { slot: Slot(slot), position: d3b::position::Position(slot), time_ms: 5, account: None, changes }
    }

    fn page(gap: Option<u64>, entries: &[ChangedEntry], from: LinePosition) -> SinkPage {
        let entries = entries.iter().filter(|entry| entry.slot >= from.slot).cloned().collect();
        SinkPage { gap: gap.map(Slot), page: ChangesPage { entries, next: Slot(99), ..ChangesPage::default() } }
    }

    fn lines(batch: &Batch) -> Vec<serde_json::Value> {
        serde_json::Deserializer::from_slice(&batch.body).into_iter().map(Result::unwrap).collect()
    }

    /// Packs everything the way a delivery would, and returns the batches.
    fn send_all(sink: &StoredSink, entries: &[ChangedEntry], bytes_max: usize) -> Vec<Batch> {
        let mut sent = Vec::new();
        let mut from = LinePosition::default();
        loop {
            let batches = pack(sink, &page(None, entries, from), from, bytes_max);
            let Some(last) = batches.back() else { return sent };
            assert_ne!(last.after, from);
            from = last.after;
            sent.extend(batches);
        }
    }

    #[test]
    fn sends_every_line_once_and_in_order() {
        let lengths: [&[usize]; 6] = [&[10], &[30_000; 2], &[30_000; 5], &[10, 200_000, 10], &[1; 900], &[64_000]];
        let entries: Vec<ChangedEntry> = lengths.iter().zip(1..).map(|(it, n)| entry(2 * n, it)).collect();
        let expected = entries.iter().flat_map(|it| (0..it.changes.rows.len()).map(|n| format!("{}.{n}", it.slot)));
        let expected: Vec<String> = expected.collect();
        for format in [SinkFormat::Changes, SinkFormat::Debezium] {
            for bytes_max in [0, 100_000, usize::MAX] {
                let mut got = Vec::new();
                for batch in send_all(&sink(format, None), &entries, bytes_max) {
                    let position = |line: &serde_json::Value| match format {
                        SinkFormat::Changes => format!("{}.{}", line["slot"], line["new"]["n"]),
                        SinkFormat::Debezium => format!("{}.{}", line["source"]["slot"], line["source"]["index"]),
                    };
                    let lines = lines(&batch);
                    assert!(lines.len() == 1 || format == SinkFormat::Changes && batch.body.len() <= BODY_BYTES_MAX);
                    assert_eq!(batch.first.to_string(), position(&lines[0]));
                    got.extend(lines.iter().map(position));
                }
                assert_eq!(got, expected, "{format:?} {bytes_max}");
            }
        }
    }

    #[test]
    fn does_not_split_entry_that_fits_in_one_batch() {
        let entries = [entry(1, &[20_000; 2]), entry(2, &[20_000; 2]), entry(3, &[10])];
        let sent = send_all(&sink(SinkFormat::Changes, None), &entries, usize::MAX);
        assert_eq!(sent.iter().map(|batch| lines(batch).len()).collect::<Vec<_>>(), [2, 3]);
    }

    #[test]
    fn advances_past_filtered_entries() {
        let sent = send_all(&sink(SinkFormat::Changes, Some("other")), &[entry(7, &[1])], 0);
        assert_eq!(sent, [Batch { after: LinePosition::first_of(Slot(8)), ..Batch::default() }]);
    }

    #[test]
    fn sends_gap_notice_with_following_changes() {
        // The partly sent entry is no longer retained.
        let from = LinePosition { slot: Slot(4), index: 3 };
        let batches = pack(&sink(SinkFormat::Changes, None), &page(Some(4), &[entry(6, &[1])], from), from, 0);
        let ops: Vec<_> = lines(&batches[0]).iter().map(|line| json!([line["slot"], line["op"]])).collect();
        assert_eq!(ops, [json!([4, "gap"]), json!([6, "insert"])]);
        assert!(batches[0].has_gap && batches[0].after.slot == Slot(7));
    }

    #[test]
    fn encodes_debezium_rows_and_notices() {
        let mut entry = entry(3, &[1]);
        entry.changes.rows[0].old = Some(vec![Value::Null, Value::Blob(vec![0, 255])]);
        entry.changes.schema = true;
        entry.changes.left_out = true;
        let events: Vec<_> = send_all(&sink(SinkFormat::Debezium, None), &[entry], 0).iter().flat_map(lines).collect();
        assert_eq!((events.len(), &events[0]["op"]), (2, &json!("m")));
        assert_eq!(events[0]["message"]["prefix"], "d3b.resync");
        let source = json!({
            "version": env!("CARGO_PKG_VERSION"), "connector": "d3b", "name": "shop", "ts_ms": 5, "snapshot": "false",
            "db": "shop", "schema": "main", "table": "t", "slot": 3, "index": 1, "account": null,
        });
        let update = json!({
            "before": {"n": null, "x": "AP8="}, "after": {"n": 0, "x": "x"}, "source": source, "op": "u", "ts_ms": 5,
            "transaction": null,
        });
        assert_eq!(events[1], update);
    }
}
