//! Renders a [`ViewState`] as the live view: nodes, partitions coloured by owner, moves and events. Does no I/O.
//!
//! Start at `draw`, which stacks the title, the node table, the partition map, the events and the key bindings.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, BorderType, Borders, Cell as TableCell, Paragraph, Row, Table, Wrap};

use super::node::{DevNode, DevNodeState};
use super::ring_state::{MergedRingState, PartitionCell};
use crate::cli::common::output::wrap;
use crate::cli::common::status_text;

/// Node colours, reused cyclically.
const COLOURS: [Color; 10] = [
    Color::Cyan,
    Color::Yellow,
    Color::Green,
    Color::Magenta,
    Color::Blue,
    Color::LightRed,
    Color::LightCyan,
    Color::LightGreen,
    Color::LightMagenta,
    Color::LightBlue,
];
/// Width of the bar for the node that owns the most partitions.
const BAR_COLUMNS: usize = 16;
/// Partitions per row of the map, each `CELL_COLUMNS` wide. Rings that would exceed `CELL_ROWS_MAX` rows use longer
/// rows of narrow cells.
const CELLS_PER_ROW: usize = 16;
const CELL_COLUMNS: u16 = 3;
const CELL_ROWS_MAX: usize = 8;
/// Width of the partition number at the start of each row of the map.
const LABEL_COLUMNS: u16 = 5;
/// Minimum height of the event list when the hints are shown too.
const EVENT_LINES_MIN: u16 = 8;
const KEY_BINDINGS: &str = " ↑↓ 1-9 node · a add · s stop · k kill · r restart · f freeze · t try · q quit";

/// State to render in one frame.
pub(super) struct ViewState<'a> {
    pub(super) title: String,
    /// A warning below the title.
    pub(super) notice: Option<&'a str>,
    pub(super) members: &'a [DevNode],
    pub(super) ring_state: &'a MergedRingState,
    pub(super) selected: usize,
    /// Whether to show only the hints.
    pub(super) hints_only: bool,
    /// Example commands to try in another terminal.
    pub(super) hints: &'a [String],
    pub(super) browser_url: Option<String>,
}

pub(super) fn draw(frame: &mut Frame<'_>, view: &ViewState<'_>) {
    // Each box has two border lines, and the node table also has a header.
    let node_lines = to_u16(view.members.len()).saturating_add(3);
    let cell_lines = to_u16(row_count(&view.ring_state.cells)).saturating_add(2);
    let notice_lines = wrap(view.notice.unwrap_or_default(), frame.area().width.into());

    let sections = [
        Constraint::Length(1),
        Constraint::Length(to_u16(notice_lines.len())),
        Constraint::Length(node_lines),
        Constraint::Length(cell_lines),
        Constraint::Min(3),
        Constraint::Length(1),
    ];

    let [title, notice, nodes, partitions, rest, keys] = Layout::vertical(sections).areas(frame.area());
    frame.render_widget(Line::from(view.title.as_str()).bold(), title);
    frame.render_widget(Paragraph::new(notice_lines.join("\n")).fg(Color::Yellow), notice);

    if view.hints_only {
        draw_hints(frame, nodes.union(rest), view);
    } else {
        draw_nodes(frame, nodes, view);
        draw_partitions(frame, partitions, view);
        draw_events_and_hints(frame, rest, view);
    }

    frame.render_widget(Line::from(KEY_BINDINGS).fg(Color::DarkGray), keys);
}

fn bordered_block(title: impl Into<Line<'static>>) -> Block<'static> {
    Block::bordered().border_type(BorderType::Rounded).border_style(Color::DarkGray).title(title)
}

fn to_u16(count: usize) -> u16 {
    u16::try_from(count).unwrap_or(u16::MAX)
}

fn colour(index: usize) -> Color {
    COLOURS[index % COLOURS.len()]
}

fn draw_nodes(frame: &mut Frame<'_>, area: Rect, view: &ViewState<'_>) {
    let owned: Vec<usize> = view.members.iter().map(|member| view.ring_state.owned_count(&member.name)).collect();
    let max_owned = owned.iter().copied().max().unwrap_or(0).max(1);
    let header = Row::new(["", "#", "node", "zone", "state", "http", "pid", "partitions", "req/s"]).fg(Color::DarkGray);
    let rows = view.members.iter().zip(&owned).enumerate();
    let rows = rows.map(|(index, (member, owned))| node_row(index, member, *owned, max_owned, index == view.selected));

    let widths = [
        Constraint::Length(1),
        Constraint::Length(2),
        Constraint::Length(10),
        Constraint::Length(4),
        Constraint::Length(10),
        Constraint::Length(6),
        Constraint::Length(7),
        Constraint::Length(to_u16(BAR_COLUMNS) + 5),
        Constraint::Min(5),
    ];

    frame.render_widget(Table::new(rows, widths).header(header).block(bordered_block(" nodes ")), area);
}

/// `owned` is this node's partition count and `max_owned` the highest count, which scales the bar.
fn node_row(index: usize, member: &DevNode, owned: usize, max_owned: usize, selected: bool) -> Row<'_> {
    let state_colour = match member.state {
        DevNodeState::Ready => Color::Green,
        DevNodeState::Starting | DevNodeState::Draining | DevNodeState::NotReady(_) => Color::Yellow,
        DevNodeState::Frozen => Color::LightBlue,
        DevNodeState::Unresponsive | DevNodeState::Exited(_) => Color::Red,
    };

    let http = member.address.map_or_else(String::new, |address| format!(":{}", address.port()));
    let pid = member.process.as_ref().map_or_else(String::new, |process| process.pid.to_string());
    let bar = "█".repeat((owned * BAR_COLUMNS).div_ceil(max_owned));
    let share = Line::from(vec![Span::raw(format!("{owned:>4} ")), Span::raw(bar).fg(colour(index))]);
    let rate = if member.process.is_some() { format!("{:.0}", member.requests_per_second) } else { String::new() };

    let cells = [
        TableCell::from(if selected { "▸" } else { " " }),
        TableCell::from((index + 1).to_string()).style(colour(index)),
        TableCell::from(member.name.as_str()),
        TableCell::from(member.zone.as_str()),
        TableCell::from(member.display_state().0).style(state_colour),
        TableCell::from(http),
        TableCell::from(pid),
        TableCell::from(share),
        TableCell::from(rate),
    ];

    Row::new(cells).style(if selected { Style::new().add_modifier(Modifier::BOLD) } else { Style::new() })
}

fn cells_per_row(cells: &[PartitionCell]) -> usize {
    CELLS_PER_ROW.max(cells.len().div_ceil(CELL_ROWS_MAX))
}

fn row_count(cells: &[PartitionCell]) -> usize {
    cells.len().div_ceil(cells_per_row(cells)).max(1)
}

fn draw_partitions(frame: &mut Frame<'_>, area: Rect, view: &ViewState<'_>) {
    let cells = &view.ring_state.cells;
    let total = cells.len();
    let served = view.ring_state.served();

    let title = match (total, total - served) {
        (0, _) => Line::from(" partitions ").fg(Color::DarkGray),
        (_, 0) => Line::from(format!(" {total} partitions, all served ")),
        (_, missing) => Line::from(format!(" {total} partitions, {missing} not served ")).fg(Color::Red),
    };

    let block = bordered_block(title);
    let inner = block.inner(area);
    frame.render_widget(block, area);

    let map_columns = LABEL_COLUMNS + CELL_COLUMNS * to_u16(CELLS_PER_ROW) + 2;
    let [left, right] = Layout::horizontal([Constraint::Length(map_columns), Constraint::Min(0)]).areas(inner);
    let wide_cells = cells_per_row(cells) == CELLS_PER_ROW;

    frame.render_widget(Paragraph::new(map_lines(view, wide_cells)), if wide_cells { left } else { inner });

    if wide_cells {
        frame.render_widget(Paragraph::new(move_lines(view, inner.height)), right);
    }
}

fn map_lines<'a>(view: &ViewState<'a>, wide_cells: bool) -> Vec<Line<'a>> {
    let cells = &view.ring_state.cells;
    if cells.is_empty() {
        return vec![Line::from(" waiting for the first node").fg(Color::DarkGray)];
    }

    let row_length = cells_per_row(cells);
    let line = |(index, row_cells): (usize, &[PartitionCell])| {
        let label = Span::raw(format!("{:>4} ", index * row_length)).fg(Color::DarkGray);
        let cells = row_cells.iter().map(|cell| cell_span(view.members, cell, wide_cells));
        Line::from_iter(std::iter::once(label).chain(cells))
    };

    cells.chunks(row_length).enumerate().map(line).collect()
}

/// The owner's number on its colour, or `·` if the partition is not served, or `>` if it is moving.
fn cell_span(members: &[DevNode], cell: &PartitionCell, wide_cells: bool) -> Span<'static> {
    let owner = members.iter().position(|member| Some(&member.name) == cell.owner.as_ref());
    let number = owner.map_or_else(|| "?".to_owned(), |index| (index + 1).to_string());
    let symbol = if !cell.served {
        "·".to_owned()
    } else if cell.moving {
        ">".to_owned()
    } else {
        number
    };

    let text = if wide_cells { format!("{symbol:^3}") } else { symbol.chars().last().unwrap_or('?').to_string() };
    let background = owner.map_or(Color::Gray, colour);
    let style = if cell.served { Style::new().fg(Color::Black).bg(background) } else { Style::new().fg(Color::Red) };

    Span::styled(text, style)
}

fn move_lines(view: &ViewState<'_>, height: u16) -> Vec<Line<'static>> {
    let moves = &view.ring_state.moves;
    let free_lines = usize::from(height).saturating_sub(1).max(1);
    let mut lines = vec![Line::from(format!("moves in progress: {}", moves.len())).fg(Color::DarkGray)];
    let syncs = &view.ring_state.syncs;

    // Leave half the space for replica syncs, if there are any.
    let moves_shown = if syncs.learners > 0 { free_lines / 2 } else { free_lines };
    lines.extend(moves.iter().take(moves_shown).map(|text| Line::from(text.clone())));

    if let Some(text) = status_text::sync_summary(syncs) {
        lines.push(Line::from(format!("replica syncs: {text}")).fg(Color::DarkGray));
        let free_lines = usize::from(height).saturating_sub(lines.len() + 1);
        lines.extend(status_text::sync_lines(syncs, free_lines).into_iter().map(Line::from));
    }

    lines
}

/// Draws the events, with the hints below them if both fit.
fn draw_events_and_hints(frame: &mut Frame<'_>, area: Rect, view: &ViewState<'_>) {
    // Wrapping at word boundaries can take one extra row.
    let rows = |line: &String| match line.chars().count().div_ceil(usize::from(area.width).max(1)) {
        wrapped_rows @ 2.. => wrapped_rows + 1,
        _ => 1,
    };

    let hint_lines = to_u16(view.hints.iter().map(rows).sum::<usize>()).saturating_add(1);
    if view.hints.is_empty() || area.height < hint_lines.saturating_add(EVENT_LINES_MIN) {
        return draw_events(frame, area, view);
    }

    let [events, hints] = Layout::vertical([Constraint::Min(0), Constraint::Length(hint_lines)]).areas(area);
    draw_events(frame, events, view);
    draw_hints(frame, hints, view);
}

/// Draws the most recent events, newest last.
fn draw_events(frame: &mut Frame<'_>, area: Rect, view: &ViewState<'_>) {
    let events = &view.ring_state.events;
    let waiting = status_text::waiting_lines(&view.ring_state.waiting);
    let free_lines = usize::from(area.height.saturating_sub(2)).saturating_sub(waiting.len());

    let shown = events.iter().skip(events.len().saturating_sub(free_lines)).map(|event| {
        let when = Span::raw(format!("{:>8.1} s  ", event.elapsed.as_secs_f64())).fg(Color::DarkGray);
        Line::from(vec![when, Span::raw(event.text.as_str())])
    });

    let waiting = waiting.iter().map(|text| Line::from(text.as_str()).fg(Color::Red));
    let link = Line::from_iter(view.browser_url.iter().map(|url| format!(" in a browser: {url} "))).right_aligned();
    frame.render_widget(
        Paragraph::new(waiting.chain(shown).collect::<Vec<_>>()).block(bordered_block(" events ").title(link)),
        area,
    );
}

/// Draws the hints without side borders, so that they can be copied.
fn draw_hints(frame: &mut Frame<'_>, area: Rect, view: &ViewState<'_>) {
    let lines: Vec<Line<'_>> = view.hints.iter().map(|line| Line::from(line.as_str())).collect();
    let block = bordered_block(" try in another terminal, in this directory ").borders(Borders::TOP);
    frame.render_widget(Paragraph::new(lines).wrap(Wrap { trim: false }).block(block), area);
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::buffer::Buffer;

    use super::*;
    use crate::cli::common::output::UNOPTIMISED;
    use crate::cli::dev::poll::{PolledMove, PolledPartition, PolledStatus};
    use crate::types::Time;

    const WIDTH: u16 = 80;
    const HEIGHT: u16 = 24;
    const NODES: [&str; 2] = ["node-1", "node-2"];

    fn members() -> Vec<DevNode> {
        let member = |name: &&str| {
            let mut member = DevNode::new((*name).to_owned(), "a".to_owned(), 0, name.into());
            member.state = DevNodeState::Ready;
            member.address = Some(([127, 0, 0, 1], 8081).into());

            member
        };

        NODES.iter().map(member).collect()
    }

    /// A ring state with `count` partitions assigned round-robin to `nodes`, of which only `running` are up.
    fn ring_state(count: usize, nodes: &[&str], running: &[&str]) -> MergedRingState {
        let partition = |index: usize| PolledPartition {
            owner: Some(nodes[index % nodes.len()].to_owned()),
            epoch: 1,
            state: if index == 0 { "moving" } else { "serving" }.to_owned(),
            ..PolledPartition::default()
        };

        let moves = vec![PolledMove { partition: 0, to: "node-2".to_owned() }];
        let partitions = (0..count).map(partition).collect();
        let polled = PolledStatus { phase: "active".to_owned(), partitions, moves, ..PolledStatus::default() };
        let mut ring_state = MergedRingState::default();
        let statuses: BTreeMap<_, _> =
            running.iter().map(|node| (*node, (*node == running[0]).then_some(&polled))).collect();

        ring_state.update(&statuses, Time::ZERO);
        ring_state
    }

    fn render(
        members: &[DevNode],
        ring_state: &MergedRingState,
        hints: &[String],
        hints_only: bool,
        height: u16,
    ) -> Buffer {
        let mut terminal = Terminal::new(TestBackend::new(WIDTH, height)).unwrap();
        let title = "nats-ring dev".to_owned();
        let view = ViewState {
            title,
            notice: None,
            members,
            ring_state,
            selected: 1,
            hints_only,
            hints,
            browser_url: Some("http://localhost:8081/ui".to_owned()),
        };

        terminal.draw(|frame| draw(frame, &view)).unwrap();
        terminal.backend().buffer().clone()
    }

    fn lines(buffer: &Buffer) -> Vec<String> {
        let line = |y| (0..buffer.area.width).map(|x| buffer[(x, y)].symbol()).collect();
        (0..buffer.area.height).map(line).collect()
    }

    fn line_with(buffer: &Buffer, text: &str) -> String {
        let lines = lines(buffer);
        lines.iter().find(|line| line.contains(text)).unwrap_or_else(|| panic!("no '{text}': {lines:#?}")).clone()
    }

    #[test]
    fn node_rows_show_partition_counts_and_the_selection() {
        let buffer = render(&members(), &ring_state(64, &NODES, &NODES), &[], false, HEIGHT);
        assert!(line_with(&buffer, "node-1").contains("ready      :8081            32 ████████████████ "));
        assert!(line_with(&buffer, "node-2").starts_with("│▸ 2  node-2     a    ready"), "{:#?}", lines(&buffer));
        assert!(line_with(&buffer, "q quit").contains("a add"));
    }

    #[test]
    fn map_has_sixteen_partitions_per_row_coloured_by_owner_and_shows_moves() {
        let buffer = render(&members(), &ring_state(64, &NODES, &NODES), &[], false, HEIGHT);
        line_with(&buffer, " 64 partitions, all served ");
        assert!(line_with(&buffer, "moves in progress: 1").starts_with("│   0  >  2  1  2  1  2  1  2"));

        line_with(&buffer, "0: node-1 → node-2 ");
        let index = lines(&buffer).iter().position(|line| line.starts_with("│  16 ")).unwrap();
        let x = LABEL_COLUMNS + 2;
        let y = u16::try_from(index).unwrap();
        assert_eq!((buffer[(x, y)].symbol(), buffer[(x, y)].bg), ("1", COLOURS[0]));
        assert_eq!((buffer[(x + 3, y)].symbol(), buffer[(x + 3, y)].bg), ("2", COLOURS[1]));
    }

    #[test]
    fn unserved_partitions_are_dots_and_are_counted() {
        let buffer = render(&members(), &ring_state(64, &NODES, &["node-1"]), &[], false, HEIGHT);
        line_with(&buffer, " 64 partitions, 32 not served ");
        assert!(line_with(&buffer, "│  16 ").starts_with("│  16  1  ·  1  ·"));
    }

    #[test]
    fn many_partitions_still_fit_one_column_each() {
        let buffer = render(&members(), &ring_state(512, &NODES, &NODES), &[], false, 30);
        assert!(line_with(&buffer, "│   0 ").starts_with("│   0 >2121212"), "{:#?}", lines(&buffer));
        assert!(line_with(&buffer, "│ 448 ").contains(&"12".repeat(32)));
    }

    #[test]
    fn hints_are_shown_below_or_instead_of_the_latest_events() {
        let members = members();
        let mut ring_state = ring_state(64, &NODES, &NODES);

        (0..50).for_each(|n| ring_state.record_event(Duration::from_secs(n), format!("event {n}.")));
        let long = format!("curl {} end", "x".repeat(100));
        let hints = ["curl localhost:8081/ring".to_owned(), long];
        let small = render(&members, &ring_state, &hints, false, HEIGHT);
        assert!(format!("{small:?}").contains("http://localhost:8081/ui"));
        assert!(line_with(&small, "event 49.").starts_with("│    49.0 s  event 49."));
        assert!(!lines(&small).join("").contains("event 1."));

        let instead = render(&members, &ring_state, &hints, true, 20);
        line_with(&instead, "curl localhost:8081/ring");
        assert!(line_with(&instead, "x end").starts_with('x'), "a long line wraps");
        assert!(!lines(&instead).join("").contains("event 49."));

        let tall = render(&members, &ring_state, &hints, false, 40);
        line_with(&tall, "event 49.");
        line_with(&tall, "curl localhost:8081/ring");
        line_with(&tall, "x end");
    }

    #[test]
    fn the_build_notice_is_shown_in_full_below_the_title() {
        let title = "nats-ring dev".to_owned();
        let ring_state = MergedRingState::default();
        let notice = Some(UNOPTIMISED);

        let view = ViewState {
            title,
            notice,
            members: &[],
            ring_state: &ring_state,
            selected: 0,
            hints_only: false,
            hints: &[],
            browser_url: None,
        };

        for width in [40, WIDTH, 200] {
            let mut terminal = Terminal::new(TestBackend::new(width, HEIGHT)).unwrap();
            terminal.draw(|frame| draw(frame, &view)).unwrap();

            let lines = lines(terminal.backend().buffer());
            let shown: Vec<&str> =
                lines[1..].iter().take_while(|line| !line.contains(" nodes ")).map(|line| line.trim()).collect();
            assert_eq!(shown.join(" "), UNOPTIMISED);
        }
    }

    #[test]
    fn renders_on_a_tiny_terminal_without_nodes() {
        for height in [1, 5, 10] {
            render(&[], &MergedRingState::default(), &[], false, height);
        }
    }
}
