//! The start of a stream: learns what the guest can do, and whether it still has the known tree.

use towline_filesync::compression::WINDOW_LOG;
use towline_filesync::restoration::Descent;
use towline_filesync::wire::{self, FilesKind};
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1;

use super::Engine;
use super::remote::Features;
use crate::error::SyncError;
use crate::folder::grafts::Peer;
use crate::transfer::link::{Receiver, Sender};

impl Engine {
    /// Returns the first message of a stream.
    pub(crate) fn hello(&mut self) -> v1::FilesHello {
        v1::FilesHello {
            excludes: self.folder.git.excludes(),
            git: true,
            git_layout: self.folder.git.for_hello(),
            protocol: wire::GROUPS_VERSION,
            packed: true,
            live: true,
            window_log: WINDOW_LOG,
            keep_ignored: true,
            ..v1::FilesHello::default()
        }
    }

    /// Performs the handshake on a new stream.
    pub(crate) fn handshake(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let hello = self.hello();
        let next_stream = self.initial.next_stream.take();
        if !std::mem::take(&mut self.initial.is_hello_sent) {
            out.send(FilesKind::Hello, &hello)?;
        }

        let ready: v1::FilesReady = incoming.expect(FilesKind::Ready, "waiting for its READY")?;
        let is_known = (GUEST_PROTOCOL..=wire::GROUPS_VERSION).contains(&ready.protocol);
        if !is_known || ready.incarnation.is_empty() {
            return Err(SyncError::Protocol(format!("unsupported version {}", ready.protocol)));
        }
        if ready.packed {
            out.compress(ready.window_log).map_err(SyncError::local("compress uploads"))?;
        }

        self.initial.is_running = ready.initial && self.ledger.incarnation().is_empty();
        let is_submitted_tree = self.is_submitted_tree(&ready);
        let descent = if is_submitted_tree { Descent::Same } else { self.identify_tree(&ready) };
        if self.initial.is_running {
            self.ledger.set_index(ready.index.clone());
            // The receiver is gone if the session is ending.
            let _ = next_stream.map(|next_stream| next_stream.send(hello));
        }
        self.begin_stream(&ready)?;

        if matches!(descent, Descent::Current | Descent::Older) {
            // As for a different tree, secrets are no longer exempt for having been synced.
            self.folder.forget_listing();
            self.follow_restore(descent, &ready, out, incoming)?;
        }
        if is_submitted_tree {
            self.adopt_submitted_tree(&ready, out, incoming)?;
        }
        if self.is_job {
            self.list_changes_of_job(out, incoming)?;
        }
        Ok(())
    }

    /// Compares the guest's tree with the one in the ledger, and discards records that no longer apply.
    fn identify_tree(&mut self, ready: &v1::FilesReady) -> Descent {
        let descent =
            Descent::of(&ready.incarnation, self.ledger.incarnation(), self.ledger.index());
        let known_index = self.ledger.index().map(|index| &index.id);
        let has_restarted = known_index != ready.index.as_ref().map(|index| &index.id);

        if descent == Descent::Unrelated {
            // This is a different tree, however similar: its missing files are not deletions, and
            // secrets are no longer exempt for having been synced.
            if !self.ledger.bases().is_empty() {
                self.folder.forget_listing();
            }
            self.ledger.begin_tree(ready.incarnation.clone());
            self.pending.dirty = None;
        } else if descent == Descent::Same && has_restarted {
            // A restart may have lost any file that the sandbox had not flushed.
            self.ledger.distrust_provisional_bases();
            self.pending.dirty = None;
        }

        if descent != Descent::Same || has_restarted {
            self.large_files.forget();
        }
        descent
    }

    /// Stores the guest's features, and resets the state that was valid only for the previous stream.
    fn begin_stream(&mut self, ready: &v1::FilesReady) -> Result<(), SyncError> {
        self.remote.features = Features {
            is_live: ready.live,
            keeps_ignored: ready.keeps_ignored,
            sends_deltas: ready.sends_deltas,
        };
        self.databases.is_supported = ready.protocol >= wire::GROUPS_VERSION;
        self.initial.delays_commands = ready.holds_commands;

        // The local listing depends on whether the guest supports dependency directories. If that was
        // assumed wrongly, the folder must be scanned again.
        if self.folder.git.dependencies.is_unsupported == ready.dependencies {
            self.folder.git.dependencies.is_unsupported = !ready.dependencies;
            self.folder.git.expire();
            self.discard_prescan();
        }

        let peer = if self.initial.is_running {
            Peer::Node
        } else if ready.mounts_repositories {
            Peer::Guest
        } else {
            Peer::OldGuest
        };
        if self.folder.git.grafts.set_peer(peer) {
            self.discard_prescan();
            self.pending.dirty = None;
        }

        // The guest may have created the grafts just now, and lists them only when it is asked to scan.
        let may_lack_grafts = peer == Peer::Guest && self.folder.git.grafts.is_active();
        self.remote.is_current = !may_lack_grafts
            && ready.index.is_some()
            && self.ledger.index() == ready.index.as_ref();
        self.remote.parts = wire::received_prefixes(ready.parts.clone())?;
        self.remote.answered.clear();
        self.unlisted.remote.clear();
        self.large_files.begin_stream();
        self.repositories.begin_stream(ready.owner);
        self.ledger.ancestors.distrust_unflushed();
        Ok(())
    }
}
