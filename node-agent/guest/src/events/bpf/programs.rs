//! The sensors' programs. Each ignores the guest agent and the kernel's threads, which are outside the
//! workload's pid namespace.
//!
//! The comment above each program shows it in C. There, `begin()` returns from the program if the
//! current task is outside the workload, and otherwise writes the header of `record`.

use std::io;

use super::assembler::Condition::{Less, NotEqual, SignedLess};
use super::assembler::Width::Bits64;
use super::assembler::{Helper, Op, R1, R2, R3, R8};
use super::builder::{A, ARGUMENTS, B, Builder, COUNT, RECORD, TASK, VARIABLES};
use super::record::{DATA, DATA_MAX, Kind, VALUE};

/// The point at which a program runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hook {
    Tracepoint,
    /// The start of a function.
    Entry,
    /// The return of a function.
    Return,
}

pub(super) type Write = fn(&mut Builder<'_>) -> io::Result<()>;

/// Every program, with its tracepoint or function. The `security_path_*` functions have a change's
/// path, and the `vfs_*` functions its result.
pub(super) const PROGRAMS: [(Hook, &str, Write); 15] = [
    (Hook::Tracepoint, "sched_process_fork", fork),
    (Hook::Tracepoint, "sched_process_exec", exec),
    (Hook::Tracepoint, "sched_process_exit", exit),
    (Hook::Entry, "security_file_open", open),
    (Hook::Return, "vfs_truncate", truncate),
    (Hook::Entry, "security_path_unlink", |it| change(it, Kind::Delete, 0)),
    (Hook::Entry, "security_path_symlink", |it| change(it, Kind::Link, 0)),
    (Hook::Entry, "security_path_link", |it| change(it, Kind::Link, 1)),
    (Hook::Entry, "security_path_rename", rename),
    (Hook::Return, "vfs_unlink", result),
    (Hook::Return, "vfs_symlink", result),
    (Hook::Return, "vfs_link", result),
    (Hook::Return, "vfs_rename", result),
    (Hook::Entry, "security_socket_connect", connect),
    (Hook::Return, "inet_listen", listen),
];

/// Maximum number of records with the arguments of one process.
const ARGUMENT_RECORDS_MAX: i32 = 8;
const FMODE_WRITE: i32 = 2;
/// The size of `struct sockaddr_in6`.
const ADDRESS_LEN: i32 = 28;

/// ```c
/// void fork(struct task_struct *parent, struct task_struct *child) {
///     if (child != child->group_leader) return;
///     begin();
///     emit_value(FORK, workload_pid(child));
/// }
/// ```
fn fork(it: &mut Builder<'_>) -> io::Result<()> {
    it.argument(A, 1);
    it.read(B, A, &["task_struct.group_leader"], 8)?;
    // A new thread is not a new process.
    it.jump_if_slots(A, NotEqual, B, it.end);
    it.begin()?;
    it.argument(A, 1);
    it.workload_pid(A)?;
    it.emit_value(Kind::Fork, A);
    Ok(())
}

/// ```c
/// void exec(struct task_struct *task, pid_t old_pid, struct linux_binprm *binprm) {
///     begin();
///     char *start = current->mm->arg_start;
///     char *end = current->mm->arg_end;
///     record->value = end - start;
///     for (int count = 0; count < ARGUMENT_RECORDS_MAX && end - start > 0; count++) {
///         long length = min(end - start, DATA_MAX);
///         bpf_probe_read_user(record->data, length, start);
///         emit(ARGUMENTS, length);
///         start += DATA_MAX;
///     }
///     emit_path(PATH, &current->fs->pwd);
///     emit_path(EXEC, &binprm->file->f_path);
/// }
/// ```
fn exec(it: &mut Builder<'_>) -> io::Result<()> {
    it.begin()?;

    // `A` and `B` are the start and the end of the arguments.
    it.read(B, TASK, &["task_struct.mm"], 8)?;
    it.read(A, B, &["mm_struct.arg_start"], 8)?;
    it.read(B, B, &["mm_struct.arg_end"], 8)?;
    it.code.load(R1, VARIABLES, B.0);
    it.code.load(R2, VARIABLES, A.0);
    it.code.op(Op::Subtract, R1, R2);
    it.code.store(Bits64, RECORD, VALUE, R1);

    // Send the arguments in pieces. R8 is the length of each.
    let next = it.code.label();
    let is_short = it.code.label();
    let done = it.code.label();
    it.code.store(Bits64, VARIABLES, COUNT.0, 0);
    it.code.place(next);
    it.code.load(R3, VARIABLES, A.0);
    it.code.load(R8, VARIABLES, B.0);
    it.code.op(Op::Subtract, R8, R3);
    it.code.jump_if(R8, SignedLess, 1, done);
    it.code.jump_if(R8, Less, i32::from(DATA_MAX), is_short);
    it.code.set(R8, i32::from(DATA_MAX));
    it.code.place(is_short);
    it.code.address(R1, R3, DATA_MAX);
    it.code.store(Bits64, VARIABLES, A.0, R1);
    it.code.address(R1, RECORD, DATA);
    it.code.set(R2, R8);
    it.code.call(Helper::ReadUser);
    it.emit(Kind::Arguments);
    it.add(COUNT, 1);
    it.code.jump_if(R1, Less, ARGUMENT_RECORDS_MAX, next);
    it.code.place(done);

    it.read(A, TASK, &["task_struct.fs"], 8)?;
    it.emit_path_in(Kind::Path, A, &["fs_struct.pwd"])?;

    it.argument(A, 2);
    it.read(A, A, &["linux_binprm.file"], 8)?;
    it.emit_path_in(Kind::Exec, A, &["file.f_path"])
}

/// ```c
/// void exit(struct task_struct *task) {
///     if (task->signal->live.counter != 0) return;
///     begin();
///     emit_value(EXIT, current->exit_code);
/// }
/// ```
fn exit(it: &mut Builder<'_>) -> io::Result<()> {
    it.argument(A, 0);
    it.read(A, A, &["task_struct.signal"], 8)?;
    it.read(A, A, &["signal_struct.live"], 4)?;
    // A process ends with its last thread.
    it.require(A, -1, 0);
    it.begin()?;
    it.read(A, TASK, &["task_struct.exit_code"], 4)?;
    it.emit_value(Kind::Exit, A);
    Ok(())
}

/// ```c
/// void open(struct file *file) {
///     if (!(file->f_mode & FMODE_WRITE)) return;
///     if (file->f_inode != file->f_path.dentry->d_inode) return;
///     if (!S_ISREG(file->f_inode->i_mode)) return;
///     begin();
///     emit_path(WRITE, &file->f_path);
/// }
/// ```
fn open(it: &mut Builder<'_>) -> io::Result<()> {
    it.argument(A, 0);
    it.read(B, A, &["file.f_mode"], 4)?;
    it.require(B, FMODE_WRITE, FMODE_WRITE);

    it.read(B, A, &["file.f_path", "path.dentry"], 8)?;
    it.read(B, B, &["dentry.d_inode"], 8)?;
    it.read(A, A, &["file.f_inode"], 8)?;
    // An overlay also opens the file beneath it, under the same path.
    it.jump_if_slots(A, NotEqual, B, it.end);

    it.read(A, A, &["inode.i_mode"], 2)?;
    it.require(A, libc::S_IFMT.cast_signed(), libc::S_IFREG.cast_signed());

    it.begin()?;
    it.argument(A, 0);
    it.emit_path_in(Kind::Write, A, &["file.f_path"])
}

/// ```c
/// void truncate(struct path *path, loff_t length, int result) {
///     if (result != 0) return;
///     begin();
///     emit_path(WRITE, path);
/// }
/// ```
fn truncate(it: &mut Builder<'_>) -> io::Result<()> {
    it.require_success();
    it.begin()?;
    it.argument(A, 0);
    it.emit_path_in(Kind::Write, A, &[])
}

/// Reports a change whose directory is the argument with this index, and whose entry is the next.
///
/// ```c
/// void change(struct path *directory, struct dentry *entry) {
///     begin();
///     emit_entry(kind, directory, entry);
/// }
/// ```
fn change(it: &mut Builder<'_>, kind: Kind, directory: i16) -> io::Result<()> {
    it.begin()?;
    it.emit_entry(kind, directory)
}

/// ```c
/// void rename(struct path *old_directory, struct dentry *old,
///             struct path *new_directory, struct dentry *new) {
///     begin();
///     emit_entry(PATH, old_directory, old);
///     emit_entry(RENAME, new_directory, new);
/// }
/// ```
fn rename(it: &mut Builder<'_>) -> io::Result<()> {
    change(it, Kind::Path, 0)?;
    it.emit_entry(Kind::Rename, 2)
}

/// ```c
/// void result(/* the function's arguments, */ int result) {
///     begin();
///     emit_value(RESULT, result);
/// }
/// ```
fn result(it: &mut Builder<'_>) -> io::Result<()> {
    it.begin()?;
    it.returned(A);
    it.emit_value(Kind::Result, A);
    Ok(())
}

/// ```c
/// void connect(struct socket *socket, struct sockaddr *address) {
///     if (socket->type != SOCK_STREAM) return;
///     begin();
///     bpf_probe_read_kernel(record->data, ADDRESS_LEN, address);
///     emit(CONNECT, ADDRESS_LEN);
/// }
/// ```
fn connect(it: &mut Builder<'_>) -> io::Result<()> {
    it.argument(A, 0);
    it.read(A, A, &["socket.type"], 2)?;
    it.require(A, -1, libc::SOCK_STREAM);

    it.begin()?;
    it.code.address(R1, RECORD, DATA);
    it.code.set(R2, ADDRESS_LEN);
    it.code.load(R3, ARGUMENTS, 8);
    it.code.call(Helper::ReadKernel);
    it.code.set(R8, ADDRESS_LEN);
    it.emit(Kind::Connect);
    Ok(())
}

/// ```c
/// void listen(struct socket *socket, int backlog, int result) {
///     if (result != 0) return;
///     begin();
///     emit_value(LISTEN, socket->sk->__sk_common.skc_num);
/// }
/// ```
fn listen(it: &mut Builder<'_>) -> io::Result<()> {
    it.require_success();
    it.begin()?;
    it.argument(A, 0);
    it.read(A, A, &["socket.sk"], 8)?;
    it.read(A, A, &["sock.__sk_common", "sock_common.skc_num"], 2)?;
    it.emit_value(Kind::Listen, A);
    Ok(())
}
