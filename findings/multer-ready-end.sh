#!/usr/bin/env bash
# multer 3.1.0 rejects a complete form, depending on when its input stream becomes ready.
#
# If the stream is pending once, and then yields the whole body and its end without another pause, the first call to
# next_field fails. The same bytes parse if they are ready at once, or if the stream also pauses before its end.
# d3b therefore pauses there (d3bd/src/api/multipart.rs).
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "finding"
edition = "2024"

[dependencies]
futures-util = { version = "=0.3.34", default-features = false }
multer = "=3.1.0"
pollster = "=1.0.3"
TOML
cat >src/main.rs <<'RUST'
use std::task::Poll;

const FORM: &str = "--b\r\nContent-Disposition: form-data; name=\"bird\"\r\n\r\nwren\r\n--b--\r\n";

fn main() {
    for schedule in ["body", "pause body", "pause body pause"] {
        let mut steps = schedule.split(' ');
        let stream = futures_util::stream::poll_fn(move |context| match steps.next() {
            Some("pause") => {
                context.waker().wake_by_ref();
                Poll::Pending
            }
            step => Poll::Ready(step.map(|_| std::io::Result::Ok(FORM))),
        });
        let mut form = multer::Multipart::new(stream, "b");
        let text = pollster::block_on(async { form.next_field().await?.unwrap().text().await });
        println!("{schedule}: {}", text.unwrap_or_else(|error| error.to_string()));
    }
}
RUST
cargo run --quiet | tee seen
diff - seen <<'EXPECTED'
body: wren
pause body: incomplete multipart stream
pause body pause: wren
EXPECTED
