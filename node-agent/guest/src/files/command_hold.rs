//! Holds commands while a new sandbox's first barrier ends, so that the client can send its first command
//! together with the barrier's last ops.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::watch;

/// The longest time for which a client that has gone delays a command.
const HOLD_MAX: Duration = Duration::from_secs(10);

/// Each hold is a receiver of this channel.
static HOLDS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Holds commands until it is dropped.
#[derive(Debug)]
pub(super) struct CommandHold {
    _receiver: watch::Receiver<()>,
}

impl CommandHold {
    pub(super) fn new() -> Self {
        Self { _receiver: HOLDS.subscribe() }
    }
}

/// Waits until no sync session holds commands.
pub(crate) async fn commands_released() {
    let _ = tokio::time::timeout(HOLD_MAX, HOLDS.closed()).await;
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    async fn time_held() -> Duration {
        let began = Instant::now();
        commands_released().await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_waits_for_the_release_or_the_limit() {
        assert_eq!(time_held().await, Duration::ZERO);
        let hold = CommandHold::new();
        assert_eq!(time_held().await, HOLD_MAX);
        let release = async {
            sleep(HOLD_MAX / 2).await;
            drop(hold);
        };
        assert_eq!(tokio::join!(time_held(), release).0, HOLD_MAX / 2);
    }
}
