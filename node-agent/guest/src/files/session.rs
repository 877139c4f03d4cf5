//! One sync session: requests in, answers out, in order, on a thread that may block.
//!
//! The laptop decides; what it sends is checked by `towline_filesync::wire` all the same. A failure
//! of the stream ends the session at once; everything done so far stands by itself. A live session
//! goes on after the first barrier, and says by itself what changes (`news`).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use prost::Message as _;
use towline_filesync::layout::{self, GitLayout};
use towline_filesync::packed::WINDOW_LOG;
use towline_filesync::tree::{
    LISTED_MAX, Part, Parts, Reading, Root, Scan, ScanOptions, Stage, content_of,
};
use towline_filesync::wire::{self, Beginning, FilesKind, PAGE_BYTES, PAGE_ENTRIES_MAX};
use towline_filesync::{BLOCK, Entry, Kind, Stamp, TreePath, entry};
use towline_proto::frame::Frame;
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1::{self, StreamErrorCode};

use super::index::Index;
use super::ops::Ops;
use super::turn::Turn;
use super::wire::{Input, Wire};
use crate::refusal::Refusal;

/// How often what takes long says that it goes on.
const STILL_AT_IT: Duration = Duration::from_secs(2);

/// Bytes of a file that may take long to read.
const LONG: u64 = 1 << 20;

/// Files of one request that are flushed one by one before they are read; more are flushed together.
const FLUSHED_ALONE: usize = 32;

/// Contents that are sent unasked after one look; the laptop asks for more.
const AHEAD: usize = 32;

/// Why a session ends early.
#[derive(Debug)]
pub(super) enum Fault {
    /// Nobody is left to tell.
    Cut,
    /// The laptop is told.
    Refused(Refusal),
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<wire::WireError> for Fault {
    fn from(error: wire::WireError) -> Self {
        Self::Refused(Refusal::invalid(error.to_string()))
    }
}

/// A session on one tree.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) root: Root,
    pub(super) uid: u32,
    pub(super) gid: u32,
    turn: Turn,
    git: bool,
    excludes: Vec<u8>,
    layout: Option<Arc<GitLayout>>,
    live: bool,
    /// The laptop has been told of all changes up to this one, as far as they came after the greeting.
    told: u64,
    /// So many changes there were at the greeting.
    greeted: u64,
    /// Whether it has been told that git holds a lock.
    told_locked: bool,
    flushed: bool,
    /// The version that both ends speak.
    pub(super) version: u32,
}

impl Session {
    pub(super) fn new(root: &Path, uid: u32, gid: u32, turn: Turn) -> io::Result<Self> {
        let root = Root::open(root)?;
        let (git, excludes, live) = (false, Vec::new(), false);
        let (told, greeted, told_locked, flushed) = (0, 0, false, false);
        Ok(Self {
            root,
            uid,
            gid,
            turn,
            git,
            excludes,
            layout: None,
            live,
            told,
            greeted,
            told_locked,
            flushed,
            version: GUEST_PROTOCOL,
        })
    }

    /// Answers until the laptop ends the stream.
    pub(super) fn run(mut self, mut wire: Wire) -> Result<(), Refusal> {
        let mut ops = Ops::default();
        let answered = self.answer_all(&mut wire, &mut ops);
        if let Some((path, stamp, part, stage)) = ops.interrupted() {
            self.turn.keep(path, stamp, part, stage);
        }
        match answered {
            Ok(()) | Err(Fault::Cut) => Ok(()),
            Err(Fault::Refused(refusal)) => Err(refusal),
        }
    }

    fn answer_all(&mut self, wire: &mut Wire, ops: &mut Ops) -> Result<(), Fault> {
        // Until the tree is looked at, the kernel may not tell again: its queue may be full.
        let mut has_changed = false;
        loop {
            if ops.are_finished() && std::mem::take(&mut has_changed) {
                self.news(wire)?;
            }
            if self.live && ops.are_finished() && wire.is_quiet() {
                self.turn.pass();
            }
            match wire.next()? {
                None => return Ok(()),
                Some(Input::Changed) => has_changed = true,
                Some(Input::Frame(frame)) if ops.takes(&frame) => {
                    // Whoever has the folder may rely on it to stay as it is.
                    self.turn.index()?;
                    ops.take(self, wire, &frame)?;
                }
                Some(Input::Frame(frame)) if wire::is(&frame, FilesKind::Barrier) => {
                    ops.finish()?;
                    self.barrier(wire, &frame)?;
                }
                Some(Input::Frame(frame)) => self.answer(wire, &frame)?,
            }
        }
    }

    fn answer(&mut self, wire: &mut Wire, frame: &Frame) -> Result<(), Fault> {
        match frame.kind {
            kind if kind == FilesKind::Hello as u8 => self.hello(wire, frame),
            kind if kind == FilesKind::Scan as u8 => self.scan(wire, frame),
            kind if kind == FilesKind::Lookup as u8 => self.lookup(wire, frame),
            kind if kind == FilesKind::Writers as u8 => self.writers(wire, frame),
            kind if kind == FilesKind::Get as u8 => {
                let wire = &*wire;
                still_at_it(self.live.then_some(wire), FilesKind::News, || self.get(wire, frame))
            }
            kind => Err(Refusal::invalid(format!("a frame of kind {kind} is no request")).into()),
        }
    }

    fn hello(&mut self, wire: &mut Wire, frame: &Frame) -> Result<(), Fault> {
        let hello: v1::FilesHello = wire::expect(frame, FilesKind::Hello, "HELLO")?;
        self.git = hello.git;
        self.excludes = hello.excludes;
        self.set_layout(&hello.git_layout)?;
        self.live = hello.live;
        self.version = hello.protocol.clamp(GUEST_PROTOCOL, wire::GROUPS_VERSION);
        let birth =
            self.root.birth().map_err(|error| Refusal::io("looking at the folder", &error))?;
        let index = self.turn.index()?;
        index.doubt();
        // A laptop that knows another state asks for a scan before anything else.
        self.greeted = index.sequence();
        self.told = self.greeted;
        let ready = v1::FilesReady {
            protocol: self.version,
            incarnation: birth.to_vec(),
            index: Some(index.state_at(self.told)),
            packed: true,
            live: true,
            parts: index.parts.to_wire(),
            window_log: WINDOW_LOG,
        };
        wire.send(FilesKind::Ready, &ready)?;
        if hello.packed {
            wire.pack(hello.window_log)?;
        }
        self.watch(wire)
    }

    /// Takes over the laptop's git layout, if it sent one.
    fn set_layout(&mut self, encoded: &[u8]) -> Result<(), Fault> {
        let layout =
            layout::decode(encoded).map_err(|error| Refusal::invalid(error.to_string()))?;
        self.layout = layout.map(Arc::new).or(self.layout.take());
        Ok(())
    }

    fn scan(&mut self, wire: &mut Wire, frame: &Frame) -> Result<(), Fault> {
        let request: v1::FilesScan = wire::expect(frame, FilesKind::Scan, "SCAN")?;
        self.set_layout(&request.git_layout)?;
        self.look(Some(&*wire))?;
        let index = self.turn.index()?;
        let (told, greeted) = (index.state_at(self.told), self.greeted);
        // Its own changes are no news to a laptop that has had their results on this stream.
        let is_told = |known: &v1::FilesIndex| known.id == told.id && known.sequence >= greeted;
        let known = request.known.as_ref();
        let since = index.since(if known.is_some_and(is_told) { Some(&told) } else { known });
        let complete = since.is_none();
        let listed = || index.scan().entries.keys().cloned().collect();
        let changed: Vec<TreePath> =
            since.map_or_else(listed, |paths| paths.into_iter().cloned().collect());
        self.told = index.sequence();
        let tell = |page| wire.send(FilesKind::Entries, &page);
        self.tell(changed, !complete, tell)?;
        let scanned = self.scanned(complete)?;
        wire.send(FilesKind::Scanned, &scanned)?;
        self.watch(wire)
    }

    /// Begins to say by itself what changes, once there is a list that can.
    fn watch(&mut self, wire: &mut Wire) -> Result<(), Fault> {
        if !self.live || wire.is_watching() {
            return Ok(());
        }
        let tree = self.turn.index()?.descriptor();
        let watched = tree.map_or(Ok(()), |tree| wire.watch(tree));
        Ok(watched.map_err(|error| Refusal::io("watching the sandbox's folder", &error))?)
    }

    /// Says what has changed although nobody asked. Files that are still being written wait.
    fn news(&mut self, wire: &mut Wire) -> Result<(), Fault> {
        let began = Instant::now();
        self.look(None)?;
        let took = began.elapsed();
        let index = self.turn.index()?;
        let known = index.state_at(self.told);
        let Some(changed) = index.since(Some(&known)) else {
            // On the next stream the laptop asks for everything.
            let text = "more has changed in the sandbox than is remembered";
            return Err(Refusal::new(StreamErrorCode::Internal, text).into());
        };
        let changed: Vec<TreePath> = changed.into_iter().cloned().collect();
        let upto = index.sequence();
        let (unfinished, changed): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|path| self.root.is_open_for_writing(path));
        if !unfinished.is_empty() {
            wire.look_again();
        }
        unfinished.into_iter().for_each(|path| index.note(path));
        self.told = upto;
        wire.looked(took, changed.is_empty());
        if changed.is_empty() && index.scan().git_locked() == self.told_locked {
            return Ok(());
        }
        let news = |entries, scanned| v1::FilesNews { entries, scanned };
        self.tell(changed, true, |page| wire.send(FilesKind::News, &news(Some(page), None)))?;
        let scanned = self.scanned(false)?;
        wire.send(FilesKind::News, &news(None, Some(scanned)))
    }

    /// Tells what is at these paths, with what a few small files hold if that is wanted.
    fn tell(
        &mut self,
        changed: Vec<TreePath>,
        contents: bool,
        tell: impl Fn(v1::FilesEntries) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let entries = &self.turn.index()?.scan().entries;
        let mut page = Page::default();
        let mut small = Vec::new();
        for path in changed {
            let Some(entry) = entries.get(&path) else {
                page.unlisted(wire::path(&path), &tell)?;
                continue;
            };
            page.changed(entry.to_wire(&path), &tell)?;
            if contents && entry.kind == Kind::File && entry.stamp.size <= BLOCK as u64 {
                small.push(path);
            }
        }
        if self.live && small.len() <= AHEAD {
            for path in small {
                let reading = Reading::open(&self.root, &path);
                page.content(content(reading, &path, no_stream)?, &tell)?;
            }
        }
        page.send(&tell)
    }

    fn scanned(&mut self, complete: bool) -> Result<v1::FilesScanned, Fault> {
        let told = self.told;
        let index = self.turn.index()?;
        let found = index.scan();
        self.told_locked = found.git_locked();
        let skipped = |(path, reason): (&TreePath, &str)| v1::FilesSkipped {
            path: path.to_wire(),
            reason: reason.to_owned(),
        };
        Ok(v1::FilesScanned {
            index: Some(index.state_at(told)),
            complete,
            ignored: found.ignored().count() as u64,
            ignored_paths: found.ignored().take(100).map(wire::path).collect(),
            skipped: found.unfit().take(LISTED_MAX.min(100)).map(skipped).collect(),
            git_locked: self.told_locked,
            unwatched: index.is_blind(),
        })
    }

    /// Looks at the tree; the laptop hears every now and then that it goes on, if it waits.
    fn look(&mut self, waiting: Option<&Wire>) -> Result<(), Fault> {
        let thorough = waiting.is_some();
        still_at_it(waiting, FilesKind::Entries, || self.refresh_as(thorough).map(|_| ()))
    }

    /// The tree as it is now.
    pub(super) fn refresh(&mut self) -> Result<&Scan, Fault> {
        self.refresh_as(false)
    }

    fn refresh_as(&mut self, thorough: bool) -> Result<&Scan, Fault> {
        let options = ScanOptions { git: self.git, secrets_stay: false, excludes: &self.excludes };
        let index = self.turn.index()?;
        let looked = index.refresh(&self.root, options, self.layout.clone(), thorough);
        looked.map_err(|error| Refusal::io("listing the sandbox's folder", &error))?;
        Ok(index.scan())
    }

    /// Records what the laptop's change made of a path.
    pub(super) fn record(&mut self, path: &TreePath, entry: Option<&Entry>) -> Result<(), Fault> {
        let index: &mut Index = self.turn.index()?;
        let before = index.sequence();
        let after = index.record(path, entry);
        // The answer tells it, but nothing that came before it.
        if self.told == before {
            self.told = after;
        }
        Ok(())
    }

    /// What came on an earlier stream of a file that comes now from this byte on; it is in this stage then.
    pub(super) fn begun(
        &mut self,
        path: &TreePath,
        stamp: Stamp,
        from: u64,
        stage: &mut Stage,
    ) -> Result<Option<Part>, Fault> {
        let begun = self.turn.index()?.parts.take(path, stamp, from, stage);
        // Somebody in the sandbox may have removed it.
        Ok(begun.ok().flatten())
    }

    /// Gives back the room of what came on earlier streams.
    pub(super) fn drop_parts(&mut self) -> Result<(), Fault> {
        self.turn.index()?.parts = Parts::default();
        Ok(())
    }

    fn lookup(&mut self, wire: &Wire, frame: &Frame) -> Result<(), Fault> {
        let request: v1::FilesLookup = wire::expect(frame, FilesKind::Lookup, "LOOKUP")?;
        let mut found = v1::FilesFound::default();
        for path in wire::paths(request.paths)? {
            let looked = self.root.look(&path);
            let mut entry =
                looked.map_err(|error| Refusal::io(format!("looking at `{path}`"), &error))?;
            if let Some(entry) =
                entry.as_mut().filter(|entry| request.contents && entry.kind == Kind::File)
            {
                let waiting = (self.live && entry.stamp.size > LONG).then_some(wire);
                let read = still_at_it(waiting, FilesKind::News, || content_of(&self.root, &path));
                entry.learn(read.ok().flatten().filter(|_| self.root.is_still(&path, entry)));
            }
            found.entries.push(entry::to_wire(&path, entry.as_ref()));
        }
        wire.send(FilesKind::Found, &found)
    }

    fn writers(&self, wire: &Wire, frame: &Frame) -> Result<(), Fault> {
        let request: v1::FilesLookup = wire::expect(frame, FilesKind::Writers, "WRITERS")?;
        let mut found = v1::FilesFound::default();
        for path in wire::paths(request.paths)? {
            let is_open = self.root.is_open_for_writing(&path);
            let entry = is_open.then(|| self.root.look(&path).ok().flatten()).flatten();
            found.entries.push(entry::to_wire(&path, entry.as_ref()));
        }
        wire.send(FilesKind::Found, &found)
    }

    fn get(&mut self, wire: &Wire, frame: &Frame) -> Result<(), Fault> {
        let request: v1::FilesGet = wire::expect(frame, FilesKind::Get, "GET")?;
        let (paths, parts) = (wire::paths(request.paths)?, wire::beginnings(request.parts)?);
        let alone = paths.len() <= FLUSHED_ALONE;
        if !alone && !self.flushed && !self.live {
            // What the laptop takes over must not be lost here by a crash: it would look like an edit.
            // In a live session it asks for a barrier before it relies on that.
            self.root.sync().map_err(|error| Refusal::io("flushing the sandbox's disk", &error))?;
            self.flushed = true;
        }
        let mut page = v1::FilesContents::default();
        let mut bytes = 0;
        for path in paths {
            let mut announced = false;
            let streamed = |entry: &Entry, offset, block: &[u8]| {
                // Without a block: the laptop has what is before.
                let from = if block.is_empty() { offset } else { 0 };
                announce(wire, &path, entry, from, &mut page, &mut announced)?;
                if block.is_empty() { Ok(()) } else { wire.send_frame(wire::data(offset, block)) }
            };
            if alone && !self.live {
                // Best effort: a file that cannot be flushed cannot be read either, and that is said.
                let _ = self.root.flush(&path);
            }
            let reading = open(&self.root, &path, parts.get(&path));
            let content = content(reading, &path, streamed)?;
            if announced {
                let whole = content.outcome() == v1::FilesOutcome::Done;
                wire.send(FilesKind::ContentEnd, &v1::FilesEnd { whole, entry: None })?;
            }
            bytes +=
                content.inline.len() + content.entry.as_ref().map_or(0, v1::Entry::encoded_len);
            page.contents.push(content);
            if bytes >= PAGE_BYTES || page.contents.len() >= PAGE_ENTRIES_MAX {
                wire.send(FilesKind::Contents, &std::mem::take(&mut page))?;
                bytes = 0;
            }
        }
        if page.contents.is_empty() { Ok(()) } else { wire.send(FilesKind::Contents, &page) }
    }

    fn barrier(&mut self, wire: &Wire, frame: &Frame) -> Result<(), Fault> {
        let barrier: v1::FilesBarrier = wire::expect(frame, FilesKind::Barrier, "BARRIER")?;
        self.root.sync().map_err(|error| Refusal::io("flushing the sandbox's disk", &error))?;
        let index = Some(self.turn.index()?.state_at(self.told));
        wire.send(FilesKind::BarrierDone, &v1::FilesBarrierDone { id: barrier.id, index })
    }
}

/// Does what may take long in silence. Whoever waits hears every now and then that it goes on, by an empty
/// frame of this kind.
fn still_at_it<T>(waiting: Option<&Wire>, kind: FilesKind, work: impl FnOnce() -> T) -> T {
    let (done, working) = channel::<()>();
    std::thread::scope(|scope| {
        if let Some(wire) = waiting {
            scope.spawn(move || {
                while working.recv_timeout(STILL_AT_IT) == Err(RecvTimeoutError::Timeout) {
                    if wire.send(kind, &()).is_err() {
                        break;
                    }
                }
            });
        }
        let worked = work();
        drop(done);
        worked
    })
}

/// Opens a file, and passes over what the laptop has of it.
fn open(root: &Root, path: &TreePath, has: Option<&Beginning>) -> io::Result<Reading> {
    let mut reading = Reading::open(root, path)?;
    if let Some(has) = has {
        reading.pass_over(has, |_| {})?;
    }
    Ok(reading)
}

/// Reads one file. The blocks of a long one go to `streamed`; a short one is in the answer.
fn content(
    reading: io::Result<Reading>,
    path: &TreePath,
    mut streamed: impl FnMut(&Entry, u64, &[u8]) -> Result<(), Fault>,
) -> Result<v1::FilesContent, Fault> {
    let mut inline = Vec::new();
    let mut fault = None;
    let read = reading.and_then(|reading| {
        reading.blocks(|entry, offset, block| {
            if entry.stamp.size <= BLOCK as u64 {
                inline = block.to_vec();
                return Ok(());
            }
            streamed(entry, offset, block).map_err(|error| {
                fault = Some(error);
                io::Error::from(io::ErrorKind::BrokenPipe)
            })
        })
    });
    if let Some(fault) = fault {
        return Err(fault);
    }
    let outcome = |outcome: v1::FilesOutcome| v1::FilesContent {
        outcome: outcome.into(),
        entry: Some(entry::nothing(path)),
        ..v1::FilesContent::default()
    };
    Ok(match read {
        Ok(read) if read.changed => outcome(v1::FilesOutcome::Changed),
        Ok(read) => v1::FilesContent {
            entry: Some(read.entry.to_wire(path)),
            inline,
            ..outcome(v1::FilesOutcome::Done)
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => outcome(v1::FilesOutcome::Changed),
        Err(error) => {
            v1::FilesContent { message: error.to_string(), ..outcome(v1::FilesOutcome::Failed) }
        }
    })
}

/// A file that has become long since it was chosen is asked for.
fn no_stream(_: &Entry, _: u64, _: &[u8]) -> Result<(), Fault> {
    Ok(())
}

/// Says that blocks follow, once.
fn announce(
    wire: &Wire,
    path: &TreePath,
    entry: &Entry,
    from: u64,
    page: &mut v1::FilesContents,
    announced: &mut bool,
) -> Result<(), Fault> {
    if std::mem::replace(announced, true) {
        return Ok(());
    }
    if !page.contents.is_empty() {
        wire.send(FilesKind::Contents, &std::mem::take(page))?;
    }
    let head = v1::FilesContent {
        entry: Some(entry.to_wire(path)),
        streamed: true,
        from,
        ..v1::FilesContent::default()
    };
    wire.send(FilesKind::Contents, &v1::FilesContents { contents: vec![head] })
}

/// Entries on their way, told when there are enough.
#[derive(Default)]
struct Page {
    entries: v1::FilesEntries,
    bytes: usize,
}

type Tell<'a> = &'a dyn Fn(v1::FilesEntries) -> Result<(), Fault>;

impl Page {
    fn changed(&mut self, entry: v1::Entry, tell: Tell<'_>) -> Result<(), Fault> {
        self.bytes += entry.encoded_len();
        self.entries.changed.push(entry);
        self.send_full(tell)
    }

    fn unlisted(&mut self, path: v1::FilesPath, tell: Tell<'_>) -> Result<(), Fault> {
        self.bytes += path.encoded_len();
        self.entries.unlisted.push(path);
        self.send_full(tell)
    }

    fn content(&mut self, content: v1::FilesContent, tell: Tell<'_>) -> Result<(), Fault> {
        // Only what can be taken as it is: the rest is asked for.
        let whole = content.outcome() == v1::FilesOutcome::Done
            && content.entry.as_ref().is_some_and(|entry| entry.size <= BLOCK as u64);
        if !whole {
            return Ok(());
        }
        self.bytes += content.encoded_len();
        self.entries.contents.push(content);
        self.send_full(tell)
    }

    fn send_full(&mut self, tell: Tell<'_>) -> Result<(), Fault> {
        let items = self.entries.changed.len() + self.entries.unlisted.len();
        if self.bytes < PAGE_BYTES && items < PAGE_ENTRIES_MAX { Ok(()) } else { self.send(tell) }
    }

    fn send(&mut self, tell: Tell<'_>) -> Result<(), Fault> {
        self.bytes = 0;
        let entries = std::mem::take(&mut self.entries);
        if entries == v1::FilesEntries::default() { Ok(()) } else { tell(entries) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn whoever_waits_long_hears_that_it_goes_on() {
        let (to_session, incoming) = mpsc::channel(1);
        let (outgoing, mut said) = mpsc::channel(1);
        let wire = Wire::new(incoming, to_session.downgrade(), outgoing);
        let heard = still_at_it(Some(&wire), FilesKind::News, || said.blocking_recv()).unwrap();
        assert_eq!(heard, wire::frame(FilesKind::News, &v1::FilesNews::default()));
    }
}
