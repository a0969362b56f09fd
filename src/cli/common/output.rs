//! Command output: text or JSON, with or without colour, to any writer.
//!
//! A failed write returns a [`Stop`]. A closed pipe, as with `| head`, stops the command but is not a failure.

use std::io::{self, IsTerminal, Write};

use anstyle::Style;
use clap::ColorChoice;
use serde::Serialize;
use textwrap::{Options, WordSeparator, WordSplitter, WrapAlgorithm};
use unicode_width::UnicodeWidthStr;

use super::exit::CliError;
use crate::types::truncate;

/// Erases the terminal's current line.
const ERASE_LINE: &str = "\r\x1b[2K";

/// Why a command stopped early.
#[derive(Debug)]
pub(in crate::cli) enum Stop {
    Failed(CliError),
    /// The reader of the output has closed the pipe.
    PipeClosed,
}

impl<E: Into<CliError>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::PipeClosed,
            _ => Self::Failed(CliError::internal("cannot write the output", error)),
        }
    }
}

/// The result of a command or one of its steps.
pub(in crate::cli) type CommandResult<T = ()> = Result<T, Stop>;

/// Prints a line on stderr about a problem that does not end the command.
pub(in crate::cli) fn print_warning(message: &str) {
    // stderr may be closed.
    let _ = writeln!(io::stderr(), "nats-ring: {message}");
}

/// Escapes control characters, except newlines and tabs.
pub(in crate::cli) fn printable(text: &str) -> String {
    let is_harmless = |c: char| !c.is_control() || matches!(c, '\n' | '\t');
    text.chars().map(|c| if is_harmless(c) { c.to_string() } else { c.escape_default().to_string() }).collect()
}

/// Maximum length of a key, value or other untrusted text in a table cell.
const CELL_MAX_CHARS: usize = 80;

pub(in crate::cli) const UNOPTIMISED: &str = "note: this is an unoptimised build, several times slower than a \
    release build; for the fast one, run 'cargo install --locked --path .' or 'cargo build --release'";

/// The line that `dev` and `bench` print in an unoptimised build, so that nobody judges performance by that build.
pub(in crate::cli) const BUILD_NOTICE: Option<&str> = if cfg!(debug_assertions) { Some(UNOPTIMISED) } else { None };

/// Like `one_line`, but truncates long text.
pub(in crate::cli) fn truncated_line(text: &str) -> String {
    one_line(&truncate(text, CELL_MAX_CHARS))
}

/// Escapes untrusted text so that it can neither control the terminal nor pass for another line.
pub(in crate::cli) fn one_line(text: &str) -> String {
    // Bidirectional text controls.
    let is_bidi_control =
        |c: char| matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_harmless = |c: char| !c.is_control() && !is_bidi_control(c) && !matches!(c, '\u{2028}' | '\u{2029}');
    let escape = |c: char| if is_harmless(c) { c.to_string() } else { c.escape_default().to_string() };

    text.chars().map(escape).collect()
}

/// Breaks `text` at spaces into lines of at most `width` columns. A label such as `[env:` stays with its value.
pub(in crate::cli) fn wrap(text: &str, width: usize) -> Vec<String> {
    const NO_BREAK_SPACE: &str = "\u{a0}";

    let is_label = |word: &str| word.starts_with('[') && word.ends_with(':');
    let with_space = |word| [word, if is_label(word) { NO_BREAK_SPACE } else { " " }];
    let paragraph: String = text.split_whitespace().flat_map(with_space).collect();
    if paragraph.is_empty() {
        return Vec::new();
    }

    // A flag or a URL must stay in one piece.
    let options = Options::new(width)
        .break_words(false)
        .word_separator(WordSeparator::AsciiSpace)
        .word_splitter(WordSplitter::NoHyphenation)
        .wrap_algorithm(WrapAlgorithm::FirstFit);
    let lines = textwrap::wrap(paragraph.trim_end(), options);

    lines.iter().map(|line| line.replace(NO_BREAK_SPACE, " ")).collect()
}

/// How an [`Output`] formats what it writes. The default is plain text.
#[derive(Clone, Copy, Default)]
pub(in crate::cli) struct OutputMode {
    /// Print JSON. Overrides `colour` and `redraw`.
    pub(in crate::cli) json: bool,
    pub(in crate::cli) colour: bool,
    /// The writer is a terminal: redraw progress in place, and escape control characters in values.
    pub(in crate::cli) redraw: bool,
}

/// A command's output.
pub(in crate::cli) struct Output {
    writer: Box<dyn Write>,
    /// Whether to print JSON.
    pub(in crate::cli) json: bool,
    /// Whether to use colour.
    pub(in crate::cli) colour: bool,
    /// Whether progress is redrawn in place.
    redraw: bool,
    /// The progress line currently on screen.
    progress_line: String,
}

impl Output {
    /// The process's standard output.
    pub(in crate::cli) fn stdout(json: bool, colour: ColorChoice) -> Self {
        let terminal = io::stdout().is_terminal();
        let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let colour = match colour {
            ColorChoice::Always => true,
            ColorChoice::Never => false,
            ColorChoice::Auto => {
                terminal && !is_set("NO_COLOR") && std::env::var_os("TERM").is_none_or(|t| t != "dumb")
            }
        };

        Self::new(Box::new(io::stdout()), OutputMode { json, colour, redraw: terminal })
    }

    /// Writes to any writer.
    pub(in crate::cli) fn new(writer: Box<dyn Write>, OutputMode { json, colour, redraw }: OutputMode) -> Self {
        Self { writer, json, colour: colour && !json, redraw: redraw && !json, progress_line: String::new() }
    }

    /// Prints one line.
    pub(in crate::cli) fn line(&mut self, text: &str) -> CommandResult {
        if !self.progress_line.is_empty() {
            self.progress_line.clear();
            write!(self.writer, "{ERASE_LINE}")?;
        }

        writeln!(self.writer, "{text}")?;
        Ok(self.writer.flush()?)
    }

    /// Prints a stored value. On a terminal, control characters are escaped.
    pub(in crate::cli) fn value(&mut self, text: &str) -> CommandResult {
        if self.redraw { self.line(&printable(text)) } else { self.line(text) }
    }

    /// Writes raw bytes, without a trailing newline.
    pub(in crate::cli) fn bytes(&mut self, bytes: &[u8]) -> CommandResult {
        self.writer.write_all(bytes)?;
        Ok(self.writer.flush()?)
    }

    /// One JSON document, on one line.
    pub(in crate::cli) fn document(&mut self, document: &impl Serialize) -> CommandResult {
        let text = serde_json::to_string(document)
            .map_err(|error| CliError::internal("cannot encode the response as JSON", error))?;
        self.line(&text)
    }

    /// Writes `document` with `--json`, and otherwise `text`.
    pub(in crate::cli) fn document_or_line(&mut self, document: &impl Serialize, text: &str) -> CommandResult {
        if self.json { self.document(document) } else { self.line(text) }
    }

    /// Shows progress by overwriting the previous progress line, or on a new line if the output is not a terminal.
    pub(in crate::cli) fn progress(&mut self, text: &str) -> CommandResult {
        if !self.redraw {
            return self.line(text);
        }

        if self.progress_line != text {
            text.clone_into(&mut self.progress_line);
            write!(self.writer, "{ERASE_LINE}{text}")?;
            self.writer.flush()?;
        }

        Ok(())
    }

    /// Whether [`Self::progress`] overwrites its previous line, and so can be called frequently.
    pub(in crate::cli) fn redraws(&self) -> bool {
        self.redraw
    }

    /// Applies the style if colour is enabled.
    pub(in crate::cli) fn paint(&self, style: Style, text: &str) -> String {
        if self.colour { format!("{style}{text}{style:#}") } else { text.to_owned() }
    }

    /// Prints a table, with two spaces between columns.
    pub(in crate::cli) fn table(&mut self, table: &Table) -> CommandResult {
        table.lines(self.colour).iter().try_for_each(|line| self.line(line))
    }
}

impl Drop for Output {
    /// Ends the progress line, so that later output such as an error starts on its own line.
    fn drop(&mut self) {
        if !self.progress_line.is_empty() {
            let _ = writeln!(self.writer).and_then(|()| self.writer.flush());
        }
    }
}

pub(in crate::cli) struct TableCell {
    text: String,
    style: Style,
    right_aligned: bool,
}

impl TableCell {
    /// A right-aligned number.
    pub(in crate::cli) fn number(number: impl std::fmt::Display) -> Self {
        Self { text: number.to_string(), style: Style::new(), right_aligned: true }
    }

    pub(in crate::cli) fn styled(self, style: Style) -> Self {
        Self { style, ..self }
    }
}

impl<T: Into<String>> From<T> for TableCell {
    fn from(text: T) -> Self {
        Self { text: text.into(), style: Style::new(), right_aligned: false }
    }
}

/// Rows of cells.
#[derive(Default)]
pub(in crate::cli) struct Table {
    rows: Vec<Vec<TableCell>>,
}

impl Table {
    /// Creates a table with a header row.
    pub(in crate::cli) fn titled(titles: &[&str]) -> Self {
        let titles = titles.iter().map(|title| TableCell::from(*title).styled(Style::new().dimmed())).collect();
        Self { rows: vec![titles] }
    }

    /// Appends a row.
    pub(in crate::cli) fn row(&mut self, cells: Vec<TableCell>) {
        self.rows.push(cells);
    }

    /// Renders the table. A column that contains numbers is right-aligned, including its header.
    fn lines(&self, colour: bool) -> Vec<String> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let cells = |column: usize| self.rows.iter().filter_map(move |row| row.get(column));
        let widths: Vec<usize> =
            (0..columns).map(|c| cells(c).map(|cell| cell.text.width()).max().unwrap_or(0)).collect();
        let right_aligned: Vec<bool> = (0..columns).map(|c| cells(c).any(|cell| cell.right_aligned)).collect();

        let line = |row: &Vec<TableCell>| {
            let mut line = String::new();
            for (column, cell) in row.iter().enumerate() {
                let padding = widths[column] - cell.text.width();
                let style = cell.style;
                let text = if colour { format!("{style}{}{style:#}", cell.text) } else { cell.text.clone() };
                let (before, after) = if right_aligned[column] { (padding, 0) } else { (0, padding) };

                line.push_str(&format!("{:before$}{text}{:after$}  ", "", ""));
            }

            line.trim_end().to_owned()
        };

        self.rows.iter().map(line).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(in crate::cli) mod tests {
    use std::sync::Arc;

    use anstyle::AnsiColor;
    use parking_lot::Mutex;

    use super::*;

    /// Captures output for assertions.
    #[derive(Clone, Default)]
    pub(in crate::cli) struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

    impl CapturedOutput {
        pub(in crate::cli) fn text(&self) -> String {
            String::from_utf8(self.0.lock().clone()).unwrap()
        }

        /// An output that writes here.
        pub(in crate::cli) fn output(&self, mode: OutputMode) -> Output {
            Output::new(Box::new(self.clone()), mode)
        }

        pub(in crate::cli) fn plain_output(&self) -> Output {
            self.output(OutputMode::default())
        }

        pub(in crate::cli) fn json_output(&self) -> Output {
            self.output(OutputMode { json: true, ..OutputMode::default() })
        }
    }

    impl Write for CapturedOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// A pipe whose reader has closed it.
    struct ClosedPipe;

    impl Write for ClosedPipe {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn table() -> Table {
        let mut table = Table::titled(&["node", "held"]);
        table.row(vec![TableCell::from("a").styled(AnsiColor::Green.on_default()), TableCell::number(7)]);
        table.row(vec!["longer".into(), TableCell::number(21)]);

        table
    }

    #[test]
    fn columns_line_up_and_numbers_are_right_aligned() {
        assert_eq!(table().lines(false), ["node    held", "a          7", "longer    21"]);
    }

    #[test]
    fn wide_and_combining_characters_are_padded_by_their_width() {
        let mut table = Table::titled(&["key", "n"]);
        table.row(vec!["東京".into(), TableCell::number(1)]);
        table.row(vec!["e\u{301}".into(), TableCell::number(2)]);

        assert_eq!(table.lines(false), ["key   n", "東京  1", "e\u{301}     2"]);
    }

    #[test]
    fn wrapping_breaks_only_between_words() {
        assert_eq!(wrap(" a\n b  --drain-delay c", 8), ["a b", "--drain-delay", "c"]);
        assert_eq!(wrap("東京 大阪", 8), ["東京", "大阪"]);
        assert!(wrap(" ", 8).is_empty());
    }

    #[test]
    fn colour_changes_no_column() {
        let coloured = table().lines(true);
        assert!(coloured[1].contains("\u{1b}[32ma\u{1b}[0m"), "{coloured:?}");

        let mut plain = String::new();
        let mut escaped = false;
        for c in coloured[1].chars() {
            match c {
                '\u{1b}' => escaped = true,
                'm' if escaped => escaped = false,
                c if !escaped => plain.push(c),
                _ => {}
            }
        }

        assert_eq!(plain, "a          7");
    }

    #[test]
    fn terminal_control_characters_are_escaped() {
        assert!(!printable("\u{1b}[2Jgone").contains('\u{1b}'));
        assert_eq!(one_line("Zoë\n\u{1b}[2J"), "Zoë\\n\\u{1b}[2J");
    }

    #[test]
    fn progress_is_one_line_per_change_or_redrawn_in_place() {
        let lines = CapturedOutput::default();
        let redrawn = CapturedOutput::default();
        for (captured, redraw) in [(&lines, false), (&redrawn, true)] {
            let mut output = captured.output(OutputMode { redraw, ..OutputMode::default() });
            output.progress("2 left").unwrap();
            output.progress("1 left").unwrap();
            output.line("done").unwrap();
        }

        assert_eq!(lines.text(), "2 left\n1 left\ndone\n");
        assert_eq!(redrawn.text(), "\r\u{1b}[2K2 left\r\u{1b}[2K1 left\r\u{1b}[2Kdone\n");
    }

    #[test]
    fn the_last_progress_line_ends_with_a_newline() {
        let captured = CapturedOutput::default();
        captured.output(OutputMode { redraw: true, ..OutputMode::default() }).progress("2 left").unwrap();
        assert_eq!(captured.text(), "\r\u{1b}[2K2 left\n");
    }

    #[test]
    fn a_closed_pipe_is_not_a_failure() {
        let mut output = Output::new(Box::new(ClosedPipe), OutputMode::default());
        assert!(matches!(output.line("x"), Err(Stop::PipeClosed)));

        let full: Stop = io::Error::from(io::ErrorKind::StorageFull).into();
        assert!(matches!(full, Stop::Failed(_)));
    }
}
