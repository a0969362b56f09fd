//! Formats sizes for messages.

const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];

/// A size with one decimal and a binary unit, such as `1.5 MiB`.
pub(crate) fn describe_bytes(bytes: u64) -> String {
    let mut amount = bytes as f64 / 1024.0;
    let mut unit = 0;

    while amount >= 1024.0 && unit + 1 < UNITS.len() {
        amount /= 1024.0;
        unit += 1;
    }

    format!("{amount:.1} {}", UNITS[unit])
}
