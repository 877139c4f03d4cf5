//! Delays commands while a new sandbox's first barrier ends, so that the client can send its first
//! command together with the barrier's last ops.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::watch;

/// The longest time for which a client that has gone delays a command.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// Each delay is a receiver of this channel.
static DELAYS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Delays commands until it is dropped.
#[derive(Debug)]
pub(super) struct CommandDelay {
    _receiver: watch::Receiver<()>,
}

impl CommandDelay {
    pub(super) fn new() -> Self {
        Self { _receiver: DELAYS.subscribe() }
    }
}

/// Waits until no sync session delays commands.
pub(crate) async fn commands_released() {
    let _ = tokio::time::timeout(DELAY_MAX, DELAYS.closed()).await;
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
        let delay = CommandDelay::new();
        assert_eq!(time_held().await, DELAY_MAX);
        let release = async {
            sleep(DELAY_MAX / 2).await;
            drop(delay);
        };
        assert_eq!(tokio::join!(time_held(), release).0, DELAY_MAX / 2);
    }
}
