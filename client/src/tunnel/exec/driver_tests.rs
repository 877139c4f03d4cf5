//! The driver against guests that answer from a script, over real sockets.

use std::collections::VecDeque;
use std::sync::Mutex;

use super::*;
use tokio::net::UnixStream;
use towline_proto::frame::FrameKind;
use towline_proto::v1::exec_open::How as Wanted;
use towline_proto::v1::exit_status::How as Ending;
use towline_sdk::exec::ExecMode;

/// What one stream does after it was opened.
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
    async fn dial(&self, open: v1::ExecOpen) -> Result<Wire, DialError> {
        self.opens.lock().unwrap().push(open);
        let script =
            self.scripts.lock().unwrap().pop_front().expect("no more streams than expected");
        let frames = match script {
            Script::Frames(frames) => frames,
            Script::CannotDial { retry } => {
                return Err(DialError { error: anyhow::anyhow!("nobody there"), retry });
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
        Ok(Wire { reader: FrameReader::new(read), writer: FrameWriter::new(write) })
    }

    async fn verdict(&self) -> Verdict {
        match self.gone {
            true => Verdict::Gone(anyhow::anyhow!("the sandbox stopped")),
            false => Verdict::MayComeBack,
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
async fn a_broken_link_is_resumed_and_the_commands_code_is_ours() {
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
async fn refusals_have_a_shells_codes_and_cannot_drive_the_terminal() {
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
async fn what_cannot_come_back_ends_at_once() {
    let mut fake = Fake::new([Script::Frames(vec![started()])]);
    fake.gone = true;
    let error = drive(&fake).await.unwrap_err();
    assert!(error.to_string().contains("stopped"), "{error}");
    let fake = Fake::new([Script::CannotDial { retry: false }]);
    assert!(drive(&fake).await.unwrap_err().to_string().contains("nobody"));
}

#[tokio::test]
async fn only_starting_does_not_wait_for_the_end() {
    let fake = Fake::new([Script::Frames(vec![started()])]);
    let io = Io { only_start: true, ..io() };
    let client = ExecClient::new(vec![1; 16], ExecMode::Start(v1::ExecStart::default()));
    assert!(matches!(run(&fake, client, io).await.unwrap(), Ended::Left));
}

#[tokio::test]
async fn what_is_known_of_the_command_is_told_however_following_it_ended() {
    use v1::StreamErrorCode as Code;
    let cases = [
        (vec![Script::CannotDial { retry: false }], Fate::NeverBegan),
        (vec![Script::Frames(vec![refused(Code::CommandNotFound)])], Fate::NeverBegan),
        // It may have begun, with the word of that lost.
        (vec![Script::Frames(vec![])], Fate::MayRun),
        (vec![Script::Frames(vec![started()])], Fate::MayRun),
        (vec![Script::Frames(vec![started(), refused(Code::TakenOver)])], Fate::MayRun),
        (vec![Script::Frames(vec![started(), exited(3)])], Fate::Over),
    ];
    for (number, (scripts, expected)) in cases.into_iter().enumerate() {
        let fake = Fake { gone: true, ..Fake::new(scripts) };
        let client = ExecClient::new(vec![1; 16], ExecMode::Start(v1::ExecStart::default()));
        let (ended, fate) = follow(&fake, client, io()).await;
        assert_eq!((ended.is_ok(), fate), (expected == Fate::Over, expected), "case {number}");
    }
}

/// Whose link is away, as the person in front knows.
fn away(fake: &Fake, runs: bool, io: Io) -> Session<'_, Fake> {
    let client = ExecClient::new(vec![1; 16], ExecMode::Start(v1::ExecStart::default()));
    let mut session = Session::new(fake, client, io).unwrap();
    if runs {
        session.client.on_frame(&started()).unwrap();
        session.client.broken();
    }
    let now = Instant::now();
    let mut away = Away::new(now, runs, true);
    away.tell(now);
    session.away = Some(away);
    session
}

#[tokio::test]
async fn ctrl_c_twice_ends_the_waiting_also_for_a_stream_that_says_nothing() {
    let fake = Fake::new([]);
    let mut session = away(&fake, true, Io { stdin: true, ..io() });
    let (keys, input) = mpsc::channel(1);
    (session.input, session.raw) = (Some(input), Some(RawMode::unchanged()));
    keys.send(Bytes::from_static(b"\x03\x03")).await.unwrap();
    // Where they are taken for the command's, the next thing heard is that the terminal is gone.
    drop(keys);
    let (ours, _silent) = UnixStream::pair().unwrap();
    let (read, write) = ours.into_split();
    let wire = Wire { reader: FrameReader::new(read), writer: FrameWriter::new(write) };
    assert!(matches!(session.pump(wire).await, Stop::Ended(Ended::GaveUp(_))));
}

#[tokio::test]
async fn who_ends_the_waiting_leaves_the_command_and_fails_all_the_same() {
    let fake = Fake::new([]);
    let away = |runs| away(&fake, runs, io());
    let signal = |signal: rustix::process::Signal| Received::Signal(signal.as_raw());
    let (term, int) = (rustix::process::Signal::TERM, rustix::process::Signal::INT);
    let keys = |typed: &'static [u8]| Some(Bytes::from_static(typed));
    let ended = away(true).on_signal_away(signal(term)).unwrap();
    assert!(matches!(ended, Ended::GaveUp(_)) && ended.exit() == Exit(143), "{ended:?}");
    let mut session = away(true);
    assert!(session.on_signal_away(signal(int)).is_none(), "it is the command's");
    let ended = session.on_signal_away(signal(int)).unwrap();
    assert!(matches!(ended, Ended::GaveUp(_)) && ended.exit() == Exit(130), "{ended:?}");
    let mut session = away(true);
    assert!(session.on_keys_away(keys(b"\x03")).is_none(), "it is the command's");
    let ended = session.on_keys_away(keys(b"\x1b[99;5u")).unwrap();
    assert!(matches!(ended, Ended::GaveUp(_)) && ended.exit() == Exit(130), "{ended:?}");
    // One that never began is not left to itself.
    let ended = away(false).on_signal_away(signal(term)).unwrap();
    assert!(matches!(ended, Ended::Signalled(_)) && ended.exit() == Exit(143), "{ended:?}");
}

#[tokio::test]
async fn one_signal_ends_the_wait_unless_a_person_can_press_ctrl_c_again() {
    use rustix::process::Signal;
    let fake = Fake::new([]);
    // The signal, whether the command runs, whether a person is there, and whether it ends.
    let cases = [
        (Signal::HUP, true, true, true),
        (Signal::INT, true, false, true),
        (Signal::INT, false, true, true),
        (Signal::INT, true, true, false),
        (Signal::USR1, true, false, false),
    ];
    for (signal, runs, is_watched, ends) in cases {
        let mut session = away(&fake, runs, io());
        session.away = Some(Away::new(Instant::now(), runs, is_watched));
        let ended = session.on_signal_away(Received::Signal(signal.as_raw()));
        assert_eq!(ended.is_some(), ends, "{signal:?} {runs} {is_watched}");
    }
}

#[tokio::test]
async fn sigterm_ends_the_first_dial() {
    let fake = Fake::new([]);
    let mut session = away(&fake, false, io());
    session.away = None;
    let term = rustix::process::Signal::TERM.as_raw();
    let ended = session.on_signal_away(Received::Signal(term));
    assert!(matches!(ended, Some(Ended::Signalled(_))), "{ended:?}");
}

#[tokio::test]
async fn sigterm_that_was_sent_into_a_dying_link_ends_the_wait() {
    let fake = Fake::new([Script::Frames(vec![started()])]);
    let mut session = away(&fake, true, io());
    session.away = None;
    assert!(session.on_signal(Received::Signal(rustix::process::Signal::TERM.as_raw())).is_none());
    let ended = session.run().await.unwrap();
    assert!(matches!(ended, Ended::GaveUp(_)) && ended.exit() == Exit(143), "{ended:?}");
}
