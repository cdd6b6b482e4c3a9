//! Latency and throughput charts drawn with block characters, in under 80 columns.

use crate::measure::TimelinePoint;

/// Width of the longest bar and of the time axis, in characters.
const BAR_WIDTH: u64 = 42;
const AXIS_WIDTH: usize = 60;
/// Height of the throughput chart, in lines.
const HEIGHT: u64 = 6;
/// Histograms with more bars than this switch to coarser buckets.
const BARS_MAX: usize = 16;
/// Bucket boundaries within each power of ten.
const FINE_STEPS: &[u64] = &[10, 15, 20, 30, 50, 70];
const COARSE_STEPS: &[u64] = &[10, 20, 50];

/// Blocks of 0 to 8 eighths.
const WIDE: [&str; 9] =
    ["", "\u{258f}", "\u{258e}", "\u{258d}", "\u{258c}", "\u{258b}", "\u{258a}", "\u{2589}", "\u{2588}"];
const HIGH: [&str; 9] =
    [" ", "\u{2581}", "\u{2582}", "\u{2583}", "\u{2584}", "\u{2585}", "\u{2586}", "\u{2587}", "\u{2588}"];

/// Draws a log-scale histogram. `counts` holds `(microseconds, count)` pairs in ascending order.
pub(super) fn histogram(counts: &[(u64, u64)]) -> Vec<String> {
    let (Some((least, _)), Some((most, _))) = (counts.first(), counts.last()) else { return Vec::new() };
    let bounds = Some(bounds(FINE_STEPS, *least, *most)).filter(|bounds| bounds.len() <= BARS_MAX + 1);
    let bounds = bounds.unwrap_or_else(|| self::bounds(COARSE_STEPS, *least, *most));
    let within = |bar: &[u64]| counts.iter().filter(|(it, _)| (bar[0]..bar[1]).contains(it)).map(|(_, n)| n).sum();
    let bars: Vec<u64> = bounds.windows(2).map(within).collect();
    let all = bars.iter().sum::<u64>();
    let longest = bars.iter().copied().max().unwrap_or(1);
    let mut lines = vec![format!("{:>15}  {:>8}", "latency in ms", "requests")];
    for (bar, count) in bounds.windows(2).zip(bars) {
        // Round up so that even a single slow request is visible.
        let eighths = (count * BAR_WIDTH * 8).div_ceil(longest) as usize;
        let from = bar[0] as f64 / 1e3;
        let to = bar[1] as f64 / 1e3;
        let percent = count as f64 * 100.0 / all as f64;
        let blocks = WIDE[8].repeat(eighths / 8) + WIDE[eighths % 8];
        lines.push(format!("{from:>6} - {to:<6}  {count:>8} {percent:>5.1} % {blocks}").trim_end().to_owned());
    }
    lines
}

/// Returns the bucket boundaries that cover `least..=most`.
fn bounds(steps: &[u64], least: u64, most: u64) -> Vec<u64> {
    let rising = (0..12).flat_map(|power| steps.iter().map(move |step| step * 10_u64.pow(power)));
    let all: Vec<u64> = std::iter::once(0).chain(rising).collect();
    let above = |value: u64| all.partition_point(|bound| *bound <= value).min(all.len() - 1);
    all[above(least) - 1..=above(most)].to_vec()
}

/// Draws requests per second over time. In long runs, each column averages several seconds.
pub(super) fn throughput(timeline: &[TimelinePoint], seconds: f64) -> Vec<String> {
    let step = timeline.len().div_ceil(AXIS_WIDTH).max(1);
    let rate = |(index, points): (usize, &[TimelinePoint])| {
        let length = (seconds - (index * step) as f64).min(step as f64);
        let completed: u64 = points.iter().map(|point| point.completed).sum();
        // Drop a short final interval, whose rate would be noisy.
        (index == 0 || length >= 0.5).then(|| completed as f64 / length.max(0.001))
    };
    let rates: Vec<f64> = timeline.chunks(step).enumerate().filter_map(rate).collect();
    let top = rates.iter().copied().fold(0.0, f64::max);
    if top == 0.0 {
        return Vec::new();
    }
    let width = AXIS_WIDTH / rates.len();
    let mut lines = vec!["requests per second".to_owned()];
    for line in (0..HEIGHT).rev() {
        let block = |rate: &f64| {
            let eighths = (rate / top * (HEIGHT * 8) as f64).ceil() as u64;
            HIGH[eighths.saturating_sub(line * 8).min(8) as usize].repeat(width)
        };
        let label = (line + 1).is_multiple_of(HEIGHT / 2).then(|| top * (line + 1) as f64 / HEIGHT as f64);
        let label = label.map(|rate| format!("{rate:.*}", usize::from(top < 10.0))).unwrap_or_default();
        lines.push(format!("{label:>8} |{}", rates.iter().map(block).collect::<String>()).trim_end().to_owned());
    }
    let length = width * rates.len();
    let end = seconds.min((rates.len() * step) as f64);
    lines.push(format!("{:>8} +{}", 0, "-".repeat(length)));
    lines.push(format!("{:>10}0{:>rest$}", "", format!("{} s", (end * 10.0).round() / 10.0), rest = length - 1));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeline(completed: impl IntoIterator<Item = u64>) -> Vec<TimelinePoint> {
        let point = |(second, completed)| TimelinePoint { second, completed, p50_us: 0, p99_us: 0, max_us: 0 };
        completed.into_iter().enumerate().map(point).collect()
    }

    #[test]
    fn every_latency_is_in_one_bar() {
        let expected = [
            "  latency in ms  requests".to_owned(),
            format!("     1 - 1.5          999  99.9 % {}", WIDE[8].repeat(42)),
            "   1.5 - 2              0   0.0 %".to_owned(),
            format!("     2 - 3              1   0.1 % {}", WIDE[1]),
        ];
        assert_eq!(histogram(&[(1_000, 900), (1_499, 99), (2_000, 1)]), expected);
        assert!(histogram(&[]).is_empty());
        let widest = histogram(&[(1, 1), (3_600_000_000, 1)]);
        assert!(widest.iter().all(|line| line.chars().count() < 80), "{widest:#?}");
    }

    #[test]
    fn outage_is_a_gap_but_short_last_second_is_not() {
        let lines = throughput(&timeline([600, 0, 300]), 2.5);
        let full = HIGH[8].repeat(20);
        let hole = " ".repeat(20);
        assert_eq!(lines[1], format!("     600 |{full}{hole}{full}"));
        assert!(lines[8].ends_with(" 2.5 s"), "{lines:#?}");
        assert!(throughput(&timeline([0, 0]), 2.0).is_empty());
    }

    #[test]
    fn long_run_fits_terminal_width() {
        let lines = throughput(&timeline(std::iter::repeat_n(50, 3_600)), 3_600.0);
        assert_eq!(lines[1], format!("      50 |{}", HIGH[8].repeat(60)));
    }
}
