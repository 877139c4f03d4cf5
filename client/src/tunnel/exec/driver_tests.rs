//! Tests of the driver against scripted guests, over real sockets.

use std::collections::VecDeque;
use std::sync::Mutex;

use super::*;
use crate::tunnel::exec::Verdict;
use tokio::net::UnixStream;
use towline_proto::v1::exec_open::How as Wanted;
use towline_proto::v1::exit_status::How as Ending;
use towline_sdk::exec::ExecMode;
use towline_streams::{FrameReader, FrameWriter};

use crate::error::Exit;
use crate::tunnel::exec::DialError;

/// The behaviour of one dial attempt.
enum Script {
    Frames(Vec<Frame>),
    CannotDial { retry: bool },
}

struct Fake {
    scripts: Mutex<VecDeque<Script>>,
    opens: Mutex<Vec<v1::ExecOpen>>,
    gone: bool,
}

impl Fake {
    fn new(scripts: impl IntoIterator<Item = Script>) -> Self {
        let scripts = Mutex::new(scripts.into_iter().collect());
        Self { scripts, opens: Mutex::default(), gone: false }
    }
}

impl Dialer for Fake {
    async fn dial(&self, open: v1::ExecOpen) -> Result<ExecStream, DialError> {
        self.opens.lock().unwrap().push(open);
        let script =
            self.scripts.lock().unwrap().pop_front().expect("no more streams than expected");
        let frames = match script {
            Script::Frames(frames) => frames,
            Script::CannotDial { retry } => {
                return Err(DialError { error: anyhow::anyhow!("unreachable"), retry });
            }
        };
        let (ours, theirs) = UnixStream::pair().unwrap();
        tokio::spawn(async move {
            let mut writer = FrameWriter::new(theirs);
            for frame in frames {
                writer.send(&frame).await.unwrap();
            }
        });
        let (read, write) = ours.into_split();
        Ok(ExecStream { reader: FrameReader::new(read), writer: FrameWriter::new(write) })
    }

    async fn verdict(&self) -> Verdict {
        if self.gone {
            Verdict::Gone(anyhow::anyhow!("the sandbox stopped"))
        } else {
            Verdict::MayComeBack
        }
    }

    fn notice(&self, _: &str) {}

    fn again(&self, _: &[u8]) -> String {
        "tow attach web".into()
    }
}

fn started() -> Frame {
    Frame::message(FrameKind::Started, &v1::ExecStarted::default())
}

fn exited(code: i32) -> Frame {
    let status = v1::ExitStatus { how: Some(Ending::Code(code)), ..Default::default() };
    let exit = v1::ExecExit { status: Some(status), ..Default::default() };
    Frame::message(FrameKind::Exit, &exit)
}

fn refused(code: v1::StreamErrorCode) -> Frame {
    let error = v1::StreamError { code: code.into(), message: "no\x1b[2J".into() };
    Frame::message(FrameKind::Error, &error)
}

fn io() -> Io {
    Io {
        stdin: false,
        terminal: false,
        forward_signals: true,
        detach_keys: Vec::new(),
        only_start: false,
    }
}

async fn drive(fake: &Fake) -> anyhow::Result<Ended> {
    run(fake, ExecClient::new(vec![1; 16], ExecMode::Start(v1::ExecStart::default())), io()).await
}

#[tokio::test]
async fn a_broken_stream_is_resumed_and_the_exit_code_is_passed_on() {
    let fake = Fake::new([
        Script::Frames(vec![]),
        Script::Frames(vec![started()]),
        Script::CannotDial { retry: true },
        Script::Frames(vec![started(), exited(7)]),
    ]);
    assert_eq!(drive(&fake).await.unwrap().exit(), Exit(7));
    let opens = fake.opens.into_inner().unwrap();
    let resumes = |open: &v1::ExecOpen| matches!(open.how, Some(Wanted::Resume(_)));
    assert_eq!(opens.iter().map(resumes).collect::<Vec<_>>(), [false, false, true, true]);
    assert!(opens.iter().all(|open| open.exec_id == [1; 16]));
}

#[tokio::test]
async fn refusals_map_to_shell_exit_codes_and_are_sanitized() {
    use v1::StreamErrorCode as Code;
    let cases =
        [(Code::CommandNotFound, Some(127)), (Code::CannotExecute, Some(126)), (Code::Limit, None)];
    for (code, expected) in cases {
        let fake = Fake::new([Script::Frames(vec![refused(code)])]);
        let error = drive(&fake).await.unwrap_err();
        assert_eq!(crate::error::wanted_code(&error), expected);
        assert!(!error.to_string().contains('\x1b'));
    }
}

#[tokio::test]
async fn permanent_failures_are_not_retried() {
    let mut fake = Fake::new([Script::Frames(vec![started()])]);
    fake.gone = true;
    let error = drive(&fake).await.unwrap_err();
    assert!(error.to_string().contains("stopped"), "{error}");
    let fake = Fake::new([Script::CannotDial { retry: false }]);
    assert!(drive(&fake).await.unwrap_err().to_string().contains("unreachable"));
}

#[tokio::test]
async fn only_start_returns_once_the_command_has_started() {
    let fake = Fake::new([Script::Frames(vec![started()])]);
    let io = Io { only_start: true, ..io() };
    let client = ExecClient::new(vec![1; 16], ExecMode::Start(v1::ExecStart::default()));
    assert!(matches!(run(&fake, client, io).await.unwrap(), Ended::Left));
}

#[tokio::test]
async fn follow_returns_the_command_state_for_every_outcome() {
    use v1::StreamErrorCode as Code;
    let cases = [
        (vec![Script::CannotDial { retry: false }], CommandState::NeverBegan),
        (vec![Script::Frames(vec![refused(Code::CommandNotFound)])], CommandState::NeverBegan),
        // The command may have started and STARTED been lost.
        (vec![Script::Frames(vec![])], CommandState::MayRun),
        (vec![Script::Frames(vec![started()])], CommandState::MayRun),
        (vec![Script::Frames(vec![started(), refused(Code::TakenOver)])], CommandState::MayRun),
        (vec![Script::Frames(vec![started(), exited(3)])], CommandState::Over),
    ];
    for (number, (scripts, expected)) in cases.into_iter().enumerate() {
        let fake = Fake { gone: true, ..Fake::new(scripts) };
        let client = ExecClient::new(vec![1; 16], ExecMode::Start(v1::ExecStart::default()));
        let (ended, command_state) = follow(&fake, client, io()).await;
        assert_eq!(
            (ended.is_ok(), command_state),
            (expected == CommandState::Over, expected),
            "case {number}"
        );
    }
}

/// Returns a session in an outage that has been reported to the user.
fn outage(fake: &Fake, runs: bool, io: Io) -> Session<'_, Fake> {
    let client = ExecClient::new(vec![1; 16], ExecMode::Start(v1::ExecStart::default()));
    let mut session = Session::new(fake, client, io).unwrap();
    if runs {
        session.client.on_frame(&started()).unwrap();
        session.client.broken();
    }
    let now = Instant::now();
    let mut outage = Outage::new(now, runs, true);
    outage.notify(now);
    session.outage = Some(outage);
    session
}

#[tokio::test]
async fn ctrl_c_twice_cancels_the_wait_on_a_silent_stream() {
    let fake = Fake::new([]);
    let mut session = outage(&fake, true, Io { stdin: true, ..io() });
    let (keys, input) = mpsc::channel(1);
    (session.input, session.raw) = (Some(input), Some(RawMode::unchanged()));
    keys.send(Bytes::from_static(b"\x03\x03")).await.unwrap();
    // If the keys were forwarded instead, the next event would be the closed terminal.
    drop(keys);
    let (ours, _silent) = UnixStream::pair().unwrap();
    let (read, write) = ours.into_split();
    let stream = ExecStream { reader: FrameReader::new(read), writer: FrameWriter::new(write) };
    assert!(matches!(session.pump(stream).await, Stop::Ended(Ended::GaveUp(_))));
}

#[tokio::test]
async fn cancelling_the_wait_leaves_the_command_running_and_fails() {
    let fake = Fake::new([]);
    let outage = |runs| outage(&fake, runs, io());
    let signal = |signal: rustix::process::Signal| Received::Signal(signal.as_raw());
    let term = rustix::process::Signal::TERM;
    let int = rustix::process::Signal::INT;
    let keys = |typed: &'static [u8]| Some(Bytes::from_static(typed));
    let ended = outage(true).on_signal_in_outage(signal(term)).unwrap();
    assert!(matches!(ended, Ended::GaveUp(_)) && ended.exit() == Exit(143), "{ended:?}");
    let mut session = outage(true);
    assert!(session.on_signal_in_outage(signal(int)).is_none(), "the first one is forwarded");
    let ended = session.on_signal_in_outage(signal(int)).unwrap();
    assert!(matches!(ended, Ended::GaveUp(_)) && ended.exit() == Exit(130), "{ended:?}");
    let mut session = outage(true);
    assert!(session.on_keys_in_outage(keys(b"\x03")).is_none(), "the first one is forwarded");
    let ended = session.on_keys_in_outage(keys(b"\x1b[99;5u")).unwrap();
    assert!(matches!(ended, Ended::GaveUp(_)) && ended.exit() == Exit(130), "{ended:?}");
    // A command that never started is not left running.
    let ended = outage(false).on_signal_in_outage(signal(term)).unwrap();
    assert!(matches!(ended, Ended::Signalled(_)) && ended.exit() == Exit(143), "{ended:?}");
}

#[tokio::test]
async fn one_signal_ends_the_wait_except_interactive_ctrl_c() {
    use rustix::process::Signal;
    let fake = Fake::new([]);
    // Columns: signal, started, interactive, and whether the wait ends.
    let cases = [
        (Signal::HUP, true, true, true),
        (Signal::INT, true, false, true),
        (Signal::INT, false, true, true),
        (Signal::INT, true, true, false),
        (Signal::USR1, true, false, false),
    ];
    for (signal, runs, is_interactive, ends) in cases {
        let mut session = outage(&fake, runs, io());
        session.outage = Some(Outage::new(Instant::now(), runs, is_interactive));
        let ended = session.on_signal_in_outage(Received::Signal(signal.as_raw()));
        assert_eq!(ended.is_some(), ends, "{signal:?} {runs} {is_interactive}");
    }
}

#[tokio::test]
async fn sigterm_ends_the_first_dial() {
    let fake = Fake::new([]);
    let mut session = outage(&fake, false, io());
    session.outage = None;
    let term = rustix::process::Signal::TERM.as_raw();
    let ended = session.on_signal_in_outage(Received::Signal(term));
    assert!(matches!(ended, Some(Ended::Signalled(_))), "{ended:?}");
}

#[tokio::test]
async fn sigterm_that_was_sent_into_a_dying_link_ends_the_wait() {
    let fake = Fake::new([Script::Frames(vec![started()])]);
    let mut session = outage(&fake, true, io());
    session.outage = None;
    assert!(session.on_signal(Received::Signal(rustix::process::Signal::TERM.as_raw())).is_none());
    let ended = session.run().await.unwrap();
    assert!(matches!(ended, Ended::GaveUp(_)) && ended.exit() == Exit(143), "{ended:?}");
}
