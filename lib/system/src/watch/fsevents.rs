//! Hints from FSEvents, delivered on a dispatch queue.
#![expect(unsafe_code, reason = "FSEvents has only a C interface")]

use std::ffi::{CStr, CString, OsStr, c_char, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::{io, ptr};

use super::{Hint, HintSink};

/// Seconds for which events are collected after the first one.
const LATENCY: f64 = 0.01;

/// `kFSEventStreamEventIdSinceNow`.
const SINCE_NOW: u64 = u64::MAX;

/// The flags `NoDefer`, `WatchRoot` and `FileEvents` of a stream.
const STREAM_FLAGS: u32 = 0x02 | 0x04 | 0x10;

/// The flags `MustScanSubDirs`, `UserDropped`, `KernelDropped`, `RootChanged`, `Mount` and `Unmount`
/// of an event.
const MUST_SCAN: u32 = 0x01 | 0x02 | 0x04 | 0x20 | 0x40 | 0x80;

/// `kCFStringEncodingUTF8`.
const UTF_8: u32 = 0x0800_0100;

type Object = *const c_void;
type Callback =
    unsafe extern "C" fn(Object, Object, usize, *const *const c_char, *const u32, *const u64);

/// `FSEventStreamContext`.
#[repr(C)]
struct Context {
    version: isize,
    info: Object,
    retain: Object,
    release: unsafe extern "C" fn(Object),
    copy_description: Object,
}

#[link(name = "CoreFoundation", kind = "framework")]
unsafe extern "C" {
    fn CFStringCreateWithCString(allocator: Object, text: *const c_char, encoding: u32) -> Object;
    fn CFArrayCreate(
        allocator: Object,
        values: *const Object,
        count: isize,
        calls: Object,
    ) -> Object;
    fn CFRelease(object: Object);
}

#[link(name = "CoreServices", kind = "framework")]
unsafe extern "C" {
    fn FSEventStreamCreate(
        allocator: Object,
        callback: Callback,
        context: *const Context,
        paths: Object,
        since: u64,
        latency: f64,
        flags: u32,
    ) -> Object;
    fn FSEventStreamSetDispatchQueue(stream: Object, queue: Object);
    fn FSEventStreamStart(stream: Object) -> u8;
    fn FSEventStreamStop(stream: Object);
    fn FSEventStreamInvalidate(stream: Object);
    fn FSEventStreamRelease(stream: Object);
}

unsafe extern "C" {
    fn dispatch_queue_create(label: *const c_char, attributes: Object) -> Object;
    fn dispatch_release(object: Object);
}

/// A reference to an object, with the function that releases it.
#[derive(Debug)]
struct Owned(Object, unsafe extern "C" fn(Object));

impl Owned {
    fn new(object: Object, release: unsafe extern "C" fn(Object)) -> io::Result<Self> {
        if object.is_null() {
            return Err(io::Error::other("could not create an FSEvents stream"));
        }
        Ok(Self(object, release))
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        // SAFETY: this is the only reference that was taken, and the function is the one for its type.
        unsafe { (self.1)(self.0) }
    }
}

/// A source of hints about a tree. It stops when dropped.
#[derive(Debug)]
pub struct TreeWatcher {
    stream: Owned,
    is_started: bool,
    /// The objects that the stream refers to, which are released after it.
    _parts: [Owned; 3],
}

// SAFETY: a stream on a dispatch queue is not tied to a thread.
unsafe impl Send for TreeWatcher {}
// SAFETY: a shared reference allows no call.
unsafe impl Sync for TreeWatcher {}

impl TreeWatcher {
    /// Starts to watch the tree at a canonical path.
    pub fn start(top: &Path, sink: HintSink) -> io::Result<Self> {
        let top = CString::new(top.as_os_str().as_bytes())?;
        let none = ptr::null();
        // SAFETY: each object is checked before its use and outlives the stream. The stream copies the
        // context, and owns the sink until it calls `release_sink`.
        unsafe {
            let path = Owned::new(CFStringCreateWithCString(none, top.as_ptr(), UTF_8), CFRelease)?;
            let paths = Owned::new(CFArrayCreate(none, &path.0, 1, none), CFRelease)?;
            let queue = dispatch_queue_create(c"towline.watcher".as_ptr(), none);
            let queue = Owned::new(queue, dispatch_release)?;

            let context = Context {
                version: 0,
                info: Box::into_raw(Box::new(sink)).cast_const().cast(),
                retain: none,
                release: release_sink,
                copy_description: none,
            };
            let stream = FSEventStreamCreate(
                none,
                deliver,
                &context,
                paths.0,
                SINCE_NOW,
                LATENCY,
                STREAM_FLAGS,
            );
            let stream = Owned::new(stream, FSEventStreamRelease)?;

            FSEventStreamSetDispatchQueue(stream.0, queue.0);
            let is_started = FSEventStreamStart(stream.0) != 0;
            // Create the watcher even after a failure, because its drop invalidates the stream.
            let watcher = Self { stream, is_started, _parts: [queue, paths, path] };
            if !is_started {
                return Err(io::Error::other("could not start FSEvents"));
            }
            Ok(watcher)
        }
    }
}

impl Drop for TreeWatcher {
    fn drop(&mut self) {
        // SAFETY: the stream is alive and has a queue.
        unsafe {
            if self.is_started {
                FSEventStreamStop(self.stream.0);
            }
            FSEventStreamInvalidate(self.stream.0);
        }
    }
}

unsafe extern "C" fn deliver(
    _stream: Object,
    sink: Object,
    count: usize,
    paths: *const *const c_char,
    flags: *const u32,
    _ids: *const u64,
) {
    for index in 0..count {
        // SAFETY: the sink lives as long as the stream, and both arrays have `count` items.
        let (sink, path, flags) = unsafe {
            (&*sink.cast::<HintSink>(), CStr::from_ptr(*paths.add(index)), *flags.add(index))
        };
        let path = Path::new(OsStr::from_bytes(path.to_bytes()));
        sink(if flags & MUST_SCAN == 0 { Hint::Path(path) } else { Hint::Everything });
    }
}

unsafe extern "C" fn release_sink(sink: Object) {
    // SAFETY: the pointer is the box that `start` made, and a stream releases it once.
    drop(unsafe { Box::from_raw(sink.cast::<HintSink>().cast_mut()) });
}
