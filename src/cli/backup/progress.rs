//! Shows a command's progress on standard error if that is a terminal, and ends the command at a signal.

use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::time::Duration;

use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{Output, OutputMode};
use crate::cli::common::signals::Signals;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// A signal drops `work`, which can then remove its temporary file.
pub(super) async fn with_progress<T>(
    work: impl Future<Output = Result<T, CliError>>,
    describe: impl Fn() -> String,
) -> Result<T, CliError> {
    let mut signals = Signals::listen()?;

    tokio::select! {
        result = work => result,
        never = redraw(describe) => match never {},
        signal = signals.next() => Err(CliError::new(Code::Interrupted, format!("interrupted by SIG{signal}"))),
    }
}

async fn redraw(describe: impl Fn() -> String) -> Infallible {
    if !io::stderr().is_terminal() {
        std::future::pending().await
    }

    let mut output = Output::new(Box::new(io::stderr()), OutputMode { redraw: true, ..OutputMode::default() });
    loop {
        tokio::time::sleep(REDRAW_INTERVAL).await;

        // The command does not depend on its terminal.
        let _ = output.progress(&describe());
    }
}
