//! Samples the resources that the replicas use, checks that they level off, and plots them.

use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use d3b_tests::measure::Spread;
use d3b_tests::process::{open_files, resident_memory, threads};

const MIB: f64 = 1_048_576.0;
/// An upper bound for an idempotency key with its result. Keys are kept for longer than the test lasts.
const KEY_BYTES: f64 = 256.0;
/// The last quarter of a run may use this factor more than the third, plus [`NOISE`].
const GROWTH_MAX: f64 = 1.03;
/// In each resource's own unit.
const NOISE: f64 = 2.0;

const RESOURCES: [&str; 4] = ["Resident memory (MiB)", "File descriptors", "Threads", "Data directory (MiB)"];
const DISK: usize = 3;
const COLORS: [&str; 3] = ["#0072b2", "#e69f00", "#009e73"];

/// What one replica used at one time.
pub struct Sample {
    pub minute: f64,
    pub replica: u32,
    /// The number of idempotency keys stored so far.
    pub keys: u64,
    /// In the order of [`RESOURCES`].
    pub usage: [f64; 4],
}

/// Returns a running replica's usage, in the order of [`RESOURCES`].
pub fn measure(pid: u32, data_dir: &Path) -> [f64; 4] {
    [resident_memory(pid) as f64 / MIB, open_files(pid) as f64, threads(pid) as f64, allocated(data_dir) as f64 / MIB]
}

/// The disk space that a directory tree takes, in bytes.
pub fn allocated(path: &Path) -> u64 {
    let children = std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| allocated(&entry.path()));
    path.symlink_metadata().map_or(0, |metadata| metadata.blocks() * 512) + children.sum::<u64>()
}

/// Prints each replica's median usage per quarter of the run, and returns the resources that kept growing.
pub fn report(samples: &[Sample], minutes: f64) -> Vec<String> {
    let medians = |replica: u32, value: &dyn Fn(&Sample) -> f64| {
        [0, 1, 2, 3].map(|quarter| {
            let is_included = |it: &&Sample| it.replica == replica && (it.minute * 4.0 / minutes) as usize == quarter;
            Spread::of(samples.iter().filter(is_included).map(value).collect()).median
        })
    };
    let keys = medians(1, &|it| it.keys as f64);
    let mut growing = Vec::new();
    println!("| Median per quarter | Replica | 1 | 2 | 3 | 4 |\n|---|---|---|---|---|---|");
    for (resource, name) in RESOURCES.iter().enumerate() {
        let allowance = if resource == DISK { (keys[3] - keys[2]) * KEY_BYTES / MIB } else { 0.0 };
        let [_, _, never_wiped, _] = medians(1, &|it| it.usage[resource]);
        for replica in 1..=3 {
            let [first, second, third, last] = medians(replica, &|it| it.usage[resource]);
            println!("| {name} | {replica} | {first:.0} | {second:.0} | {third:.0} | {last:.0} |");
            // The other replicas' processes are only minutes old.
            let shows_leaks = resource == DISK || replica == 1;
            // A replica that has lost its disk refills it, up to the level of the one that never does.
            let level = third.max(never_wiped);
            if shows_leaks && last > level * GROWTH_MAX + NOISE + allowance {
                growing.push(format!("{name} of replica {replica}"));
            }
        }
    }
    growing
}

/// Draws one chart per resource, with a line per replica, as SVG.
pub fn plot(samples: &[Sample], minutes: f64) -> String {
    let (width, height) = (380.0, 170.0);
    let mut svg = String::from(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 900 510' font-family='sans-serif' font-size='13'>\n\
         <rect width='900' height='510' fill='white'/>\n",
    );
    let mut add = |element: String| writeln!(svg, "{element}").expect("writing to a string cannot fail");
    for (index, color) in COLORS.iter().enumerate() {
        let label = ["Replica 1 (never restarted)", "Replica 2", "Replica 3"][index];
        add(format!("<text x='{}' y='498' fill='{color}'>━ {label}</text>", [230, 460, 580][index]));
    }
    for (resource, name) in RESOURCES.iter().enumerate() {
        let highest = samples.iter().map(|it| it.usage[resource]).fold(1.0, f64::max);
        let unit = 10_f64.powf(highest.log10().floor()) / 2.0;
        let top = (highest / unit).ceil() * unit;
        add(format!("<g transform='translate({} {})'>", 50 + resource % 2 * 445, 35 + resource / 2 * 235));
        add(format!("<text y='-12' font-weight='bold'>{name}</text>"));
        for part in [0.0, 0.5, 1.0] {
            let (x, y) = (width * part, height * (1.0 - part));
            add(format!("<path d='M0 {y}H{width}' stroke='#ddd'/>"));
            add(format!("<text x='-6' y='{}' text-anchor='end'>{:.0}</text>", y + 4.0, top * part));
            add(format!("<text x='{x}' y='{}' text-anchor='middle'>{:.0} min</text>", height + 18.0, minutes * part));
        }
        for (replica, color) in [1, 2, 3].into_iter().zip(COLORS).rev() {
            let point = |it: &Sample| {
                format!("{:.1},{:.0}", width * it.minute / minutes, height * (1.0 - it.usage[resource] / top))
            };
            let points: Vec<String> = samples.iter().filter(|it| it.replica == replica).map(point).collect();
            add(format!("<polyline fill='none' stroke='{color}' points='{}'/>", points.join(" ")));
        }
        add("</g>".to_owned());
    }
    svg + "</svg>\n"
}
