//! Progress bars, shown on standard error if it is a terminal.

use std::sync::Arc;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::config::settings::Settings;

/// Redraw interval. Shorter tasks show no bar, which avoids flicker.
const TICK: Duration = Duration::from_millis(120);

/// A progress bar that is cleared when dropped.
#[derive(Debug)]
pub struct Indicator {
    bar: ProgressBar,
}

impl Drop for Indicator {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

impl Indicator {
    /// Shows a bar with an `indicatif` template.
    pub fn new(settings: &Settings, length: Option<u64>, template: &str, message: String) -> Indicator {
        if settings.flags.quiet || !settings.interactive {
            return Indicator::hidden();
        }
        let style = ProgressStyle::with_template(template).expect("the template is valid").progress_chars("=> ");
        let target = ProgressDrawTarget::stderr();
        let bar = ProgressBar::with_draw_target(length, target).with_style(style).with_message(message);
        bar.enable_steady_tick(TICK);
        Indicator { bar }
    }

    pub fn hidden() -> Indicator {
        Indicator { bar: ProgressBar::hidden() }
    }

    /// Counts bytes.
    pub fn bytes(settings: &Settings, message: impl Into<String>, length: Option<u64>) -> Indicator {
        let template = match length {
            Some(_) => "{msg} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {eta}",
            None => "{msg} {spinner} {bytes} {bytes_per_sec}",
        };
        Indicator::new(settings, length, template, message.into())
    }

    /// Counts items, such as files.
    pub fn items(settings: &Settings, message: impl Into<String>, length: u64) -> Indicator {
        Indicator::new(settings, Some(length), "{msg} [{bar:30}] {pos}/{len}", message.into())
    }

    /// Shows a spinner for a task of unknown duration.
    pub fn waiting(settings: &Settings, message: impl Into<String>) -> Indicator {
        Indicator::new(settings, None, "{spinner} {msg} ({elapsed})", message.into())
    }

    pub fn set_message(&self, message: impl Into<String>) {
        self.bar.set_message(message.into());
    }

    pub fn set(&self, position: u64) {
        self.bar.set_position(position);
    }

    pub fn add(&self, delta: u64) {
        self.bar.inc(delta);
    }

    /// Returns a thread-safe callback equivalent to [`Indicator::set`].
    pub fn setter(&self) -> Arc<dyn Fn(u64) + Send + Sync> {
        let bar = self.bar.clone();
        Arc::new(move |position| bar.set_position(position))
    }
}
