//! Renders the partition map: one cell per partition, with a letter and a colour per owner.
//!
//! Nodes are identified by their index. The letters alone are enough when colour is off.

use anstyle::{AnsiColor, Color, Style};

use crate::cli::common::output::Output;

const SYMBOLS: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
/// Symbol for owners beyond the end of `SYMBOLS`.
const OVERFLOW_SYMBOL: char = '*';
const UNOWNED_SYMBOL: char = '.';
/// Background colours on which black text is legible.
const COLOURS: [AnsiColor; 12] = [
    AnsiColor::Green,
    AnsiColor::Cyan,
    AnsiColor::Yellow,
    AnsiColor::Magenta,
    AnsiColor::BrightBlue,
    AnsiColor::Red,
    AnsiColor::BrightGreen,
    AnsiColor::BrightCyan,
    AnsiColor::BrightYellow,
    AnsiColor::BrightMagenta,
    AnsiColor::White,
    AnsiColor::BrightRed,
];
/// Width of the longest bar.
const BAR_MAX_COLUMNS: usize = 32;

pub(super) fn symbol(node_index: usize) -> char {
    SYMBOLS.chars().nth(node_index).unwrap_or(OVERFLOW_SYMBOL)
}

/// Style of a node's cells.
pub(super) fn style(node_index: usize) -> Style {
    Style::new()
        .fg_color(Some(Color::Ansi(AnsiColor::Black)))
        .bg_color(Some(COLOURS[node_index % COLOURS.len()].into()))
}

/// Style for errors and for partitions that are not served.
pub(super) fn alarm() -> Style {
    AnsiColor::Red.on_default().bold()
}

/// A bar whose length is proportional to `count / max_count`.
pub(super) fn bar(count: usize, max_count: usize) -> String {
    "#".repeat((count * BAR_MAX_COLUMNS.min(max_count)).div_ceil(max_count.max(1)))
}

/// Partitions per row, chosen so that the map is neither very tall nor wider than a terminal.
fn columns(partitions: usize) -> usize {
    match partitions {
        0..=128 => 16,
        129..=1024 => 32,
        _ => 64,
    }
}

/// Renders the rows, each prefixed with the number of its first partition. `owners` has the index of each partition's
/// owner.
pub(super) fn rows(owners: &[Option<usize>], output: &Output) -> Vec<String> {
    let columns = columns(owners.len());

    // Two characters per cell make the map roughly square. The widest layout uses one, to fit a terminal.
    let cell = |owner: &Option<usize>| {
        let (symbol, style) = owner.map_or((UNOWNED_SYMBOL, alarm()), |node| (symbol(node), style(node)));
        output.paint(style, &if columns < 64 { format!("{symbol} ") } else { symbol.to_string() })
    };

    let row = |(number, row): (usize, &[Option<usize>])| {
        let cells: String = row.iter().map(cell).collect();
        format!("{:>6}  {cells}", number * columns).trim_end().to_owned()
    };

    owners.chunks(columns).enumerate().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::common::output::OutputMode;
    use crate::cli::common::output::tests::CapturedOutput;

    #[test]
    fn each_cell_shows_its_owners_letter() {
        let mut owners: Vec<Option<usize>> = (0..20).map(|p| Some(p % 3)).collect();
        owners[17] = None;

        let plain = CapturedOutput::default().plain_output();
        assert_eq!(rows(&owners, &plain), ["     0  A B C A B C A B C A B C A B C A", "    16  B . A B"]);
    }

    #[test]
    fn colour_is_used_on_request_and_never_with_json() {
        let cell = "\u{1b}[30m\u{1b}[42mA \u{1b}[0m";
        let coloured = |json| CapturedOutput::default().output(OutputMode { json, colour: true, redraw: false });

        assert!(rows(&[Some(0)], &coloured(false))[0].contains(cell));
        assert_eq!(rows(&[Some(0)], &coloured(true)), ["     0  A"]);
    }

    #[test]
    fn largest_ring_fits_a_terminal_with_more_nodes_than_letters() {
        let owners: Vec<Option<usize>> = (0..4096).map(|p| Some(p % 100)).collect();
        let plain = CapturedOutput::default().plain_output();
        let lines = rows(&owners, &plain);
        assert_eq!((lines.len(), lines[0].len()), (64, 72));
        assert!(lines[1].contains(OVERFLOW_SYMBOL));
    }

    #[test]
    fn bars_are_in_proportion() {
        assert_eq!((bar(0, 22).len(), bar(22, 22).len(), bar(11, 22).len()), (0, 22, 11));
        assert_eq!((bar(1000, 1000).len(), bar(500, 1000).len(), bar(1, 1000).len(), bar(0, 0).len()), (32, 16, 1, 0));
    }
}
