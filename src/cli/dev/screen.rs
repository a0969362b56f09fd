//! Terminal handling for the live view: takes over the terminal, restores it on drop, and maps keys to [`KeyAction`]s.

use std::io::{self, IsTerminal};

use crossterm::event::{Event, EventStream, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use futures::StreamExt;
use ratatui::DefaultTerminal;

use super::protocol::NodeOperation;
use super::view::{self, ViewState};

/// The action bound to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyAction {
    Up,
    Down,
    /// Selects a node by its index in the list.
    Select(usize),
    Add,
    /// Applies to the selected node.
    OnNode(NodeOperation),
    FreezeOrThaw,
    /// Switches between the normal view and the suggested commands alone.
    ToggleHints,
    Quit,
    /// A resize or an unbound key.
    Redraw,
}

/// The terminal, in raw mode for the live view.
pub(super) struct Screen {
    terminal: DefaultTerminal,
    events: EventStream,
}

impl Screen {
    /// Whether there is a terminal to draw on and to read keys from.
    pub(super) fn is_available() -> bool {
        let dumb = std::env::var("TERM").is_ok_and(|term| term == "dumb");
        io::stdout().is_terminal() && io::stdin().is_terminal() && !dumb
    }

    /// Takes over the terminal. It is restored on panic too.
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self { terminal: ratatui::try_init()?, events: EventStream::new() })
    }

    pub(super) fn draw(&mut self, view: &ViewState<'_>) -> io::Result<()> {
        self.terminal.draw(|frame| view::draw(frame, view)).map(drop)
    }

    /// Waits for the next input event. Cancel-safe.
    pub(super) async fn next(&mut self) -> KeyAction {
        match self.events.next().await {
            Some(Ok(Event::Key(key))) => action(key),
            Some(Ok(_)) => KeyAction::Redraw,
            // Without keyboard input, the user could not quit.
            Some(Err(_)) | None => KeyAction::Quit,
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        ratatui::restore();
    }
}

fn action(key: KeyEvent) -> KeyAction {
    if key.kind == KeyEventKind::Release {
        return KeyAction::Redraw;
    }

    let control = key.modifiers.contains(KeyModifiers::CONTROL);
    match key.code {
        KeyCode::Char('c' | 'd') if control => KeyAction::Quit,
        _ if control => KeyAction::Redraw,
        KeyCode::Char('q') => KeyAction::Quit,
        KeyCode::Up => KeyAction::Up,
        KeyCode::Down => KeyAction::Down,
        KeyCode::Char('a') => KeyAction::Add,
        KeyCode::Char('s') => KeyAction::OnNode(NodeOperation::Stop),
        KeyCode::Char('k') => KeyAction::OnNode(NodeOperation::Kill),
        KeyCode::Char('r') => KeyAction::OnNode(NodeOperation::Restart),
        KeyCode::Char('f') => KeyAction::FreezeOrThaw,
        KeyCode::Char('t' | '?' | 'h') => KeyAction::ToggleHints,
        KeyCode::Char(digit @ '1'..='9') => KeyAction::Select(digit as usize - '1' as usize),
        _ => KeyAction::Redraw,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_map_to_actions_and_ctrl_c_quits() {
        let plain = |code| action(KeyEvent::new(code, KeyModifiers::NONE));
        assert_eq!(plain(KeyCode::Char('k')), KeyAction::OnNode(NodeOperation::Kill));
        assert_eq!(plain(KeyCode::Char('3')), KeyAction::Select(2));
        assert_eq!(plain(KeyCode::Char('q')), KeyAction::Quit);
        assert_eq!(plain(KeyCode::Char('x')), KeyAction::Redraw);
        assert_eq!(action(KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL)), KeyAction::Quit);
        assert_eq!(action(KeyEvent::new(KeyCode::Char('k'), KeyModifiers::CONTROL)), KeyAction::Redraw);
    }
}
