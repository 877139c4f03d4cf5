//! Old names of exported items. Release 476c286 exported them as `towline_client::tunnel::files`.

use crate::Progress;
pub use crate::report::conflicts::ConflictCopy as Aside;
pub use crate::request::SyncRequest as Wish;
pub use crate::session::{OpenError as NoStream, SyncHandle as Asker, SyncSession as Live};

impl Live {
    #[doc(hidden)]
    pub fn asker(&self) -> Asker {
        self.handle()
    }
}

impl Asker {
    #[doc(hidden)]
    pub async fn ask(
        &self,
        wish: Wish,
        progress: Progress,
    ) -> Option<anyhow::Result<crate::State>> {
        self.request(wish, progress).await
    }
}
