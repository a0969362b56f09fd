//! The async runtime of every command but `serve`.

use super::exit::CliError;

/// Runs `work` on a new single-threaded runtime, and does not wait for the tasks that it leaves behind. One thread is
/// enough, because the nodes are separate processes.
pub(in crate::cli) fn block_on<T, E: From<CliError>>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CliError::internal("cannot start the async runtime", error))?;
    let result = runtime.block_on(work);

    runtime.shutdown_background();
    result
}
