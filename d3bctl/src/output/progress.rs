//! Progress bars, shown on standard error if it is a terminal. A bar is cleared when its last clone is dropped.

use std::time::Duration;

pub use indicatif::ProgressBar;
use indicatif::{ProgressDrawTarget, ProgressStyle};

use crate::config::settings::Settings;

/// Redraw interval. Shorter tasks show no bar, which avoids flicker.
const TICK: Duration = Duration::from_millis(120);

/// Shows a bar with an `indicatif` template.
pub fn with_template(settings: &Settings, length: Option<u64>, template: &str, message: String) -> ProgressBar {
    if settings.flags.quiet || !settings.interactive {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(template).expect("the template is valid").progress_chars("=> ");
    let target = ProgressDrawTarget::stderr();
    let bar = ProgressBar::with_draw_target(length, target).with_style(style).with_message(message);
    bar.enable_steady_tick(TICK);
    bar
}

/// Counts bytes.
pub fn bytes(settings: &Settings, message: impl Into<String>, length: Option<u64>) -> ProgressBar {
    let template = match length {
        Some(_) => "{msg} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {eta}",
        None => "{msg} {spinner} {bytes} {bytes_per_sec}",
    };
    with_template(settings, length, template, message.into())
}

/// Counts items, such as files.
pub fn items(settings: &Settings, message: impl Into<String>, length: u64) -> ProgressBar {
    with_template(settings, Some(length), "{msg} [{bar:30}] {pos}/{len}", message.into())
}

/// Shows a spinner for a task of unknown duration.
pub fn waiting(settings: &Settings, message: impl Into<String>) -> ProgressBar {
    with_template(settings, None, "{spinner} {msg} ({elapsed})", message.into())
}
