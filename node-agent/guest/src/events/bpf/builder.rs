//! The steps that the sensors' programs share: reading the kernel's structures, finding paths and
//! sending records.

use std::io;
use std::os::fd::BorrowedFd;

use super::assembler::Condition::{Equal, Greater, NotEqual};
use super::assembler::Width::{Bits32, Bits64};
use super::assembler::{
    Assembler, Condition, FRAME, Helper, Label, Op, Program, R0, R1, R2, R3, R4, R6, R7, R8, R9,
    Register,
};
use super::btf::Btf;
use super::record::{self, DATA, DATA_MAX, Kind, VALUE};

/// Maximum number of names and mounts in a path.
const DEPTH_MAX: i32 = 2048;
const PATH_MAX: i32 = 4096;
/// Maximum length of a name, with its NUL.
const NAME_MAX: i32 = 256;

/// The register with the hook's arguments.
pub(super) const ARGUMENTS: Register = R6;
/// The register with the address of the record that is being written.
pub(super) const RECORD: Register = R7;
/// The register with the address above the variables.
pub(super) const VARIABLES: Register = R9;

/// A variable on the stack.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slot(pub(super) i16);

pub(super) const TASK: Slot = Slot(-8);
pub(super) const A: Slot = Slot(-16);
pub(super) const B: Slot = Slot(-24);
pub(super) const COUNT: Slot = Slot(-32);
const MOUNT: Slot = Slot(-40);
const DENTRY: Slot = Slot(-48);
const ROOT_MOUNT: Slot = Slot(-56);
const ROOT_DENTRY: Slot = Slot(-64);
const SAVED_RECORD: Slot = Slot(-72);

/// A program that is being written, with the steps that programs share.
#[derive(Debug)]
pub(super) struct Builder<'a> {
    pub(super) code: Assembler,
    pub(super) end: Label,
    /// The function for a step along a path, if the program needs it.
    step: Option<Label>,
    btf: &'a Btf<'a>,
    ring: BorrowedFd<'a>,
    lost: BorrowedFd<'a>,
    scratch: BorrowedFd<'a>,
    /// The number of arguments of the hook's function.
    arguments: i16,
}

impl<'a> Builder<'a> {
    pub(super) fn new(btf: &'a Btf<'a>, maps: [BorrowedFd<'a>; 3], arguments: i16) -> Self {
        let mut code = Assembler::default();
        let [ring, lost, scratch] = maps;
        code.set(ARGUMENTS, R1);
        code.set(VARIABLES, FRAME);
        Self { end: code.label(), code, step: None, btf, ring, lost, scratch, arguments }
    }

    pub(super) fn finish(mut self) -> io::Result<Program> {
        self.code.place(self.end);
        self.code.leave(0);
        if let Some(step) = self.step {
            self.code.place(step);
            self.write_step()?;
        }
        Ok(self.code.finish(self.step))
    }

    pub(super) fn argument(&mut self, to: Slot, index: i16) {
        self.code.load(R1, ARGUMENTS, 8 * index);
        self.code.store(Bits64, VARIABLES, to.0, R1);
    }

    /// Reads the function's result, which follows its arguments.
    pub(super) fn returned(&mut self, to: Slot) {
        self.code.load(R1, ARGUMENTS, 8 * self.arguments);
        // The function may return only 32 bits. An error number has some of the lower 16 set.
        self.code.op(Op::And, R1, 0xffff);
        self.code.store(Bits64, VARIABLES, to.0, R1);
    }

    pub(super) fn require_success(&mut self) {
        self.returned(A);
        self.require(A, -1, 0);
    }

    /// Ends the program unless the masked variable has this value.
    pub(super) fn require(&mut self, slot: Slot, mask: i32, value: i32) {
        self.code.load(R1, VARIABLES, slot.0);
        self.code.op(Op::And, R1, mask);
        self.code.jump_if(R1, NotEqual, value, self.end);
    }

    /// Leaves the values in R1 and R2.
    pub(super) fn jump_if_slots(
        &mut self,
        left: Slot,
        condition: Condition,
        right: Slot,
        to: Label,
    ) {
        self.code.load(R1, VARIABLES, left.0);
        self.code.load(R2, VARIABLES, right.0);
        self.code.jump_if(R1, condition, R2, to);
    }

    /// Leaves the sum in R1.
    pub(super) fn add(&mut self, slot: Slot, number: i32) {
        self.code.load(R1, VARIABLES, slot.0);
        self.code.op(Op::Add, R1, number);
        self.code.store(Bits64, VARIABLES, slot.0, R1);
    }

    /// Reads a member, which may be nested in others, of the structure that `from` points to.
    pub(super) fn read(
        &mut self,
        to: Slot,
        from: Slot,
        members: &[&str],
        bytes: i32,
    ) -> io::Result<()> {
        let offsets = members.iter().map(|member| self.btf.offset(member));
        let offset = offsets.sum::<io::Result<i32>>()?;
        self.code.load(R3, VARIABLES, from.0);
        self.code.op(Op::Add, R3, offset);
        self.code.store(Bits64, VARIABLES, to.0, 0);
        self.code.address(R1, VARIABLES, to.0);
        self.code.set(R2, bytes);
        self.code.call(Helper::ReadKernel);
        Ok(())
    }

    /// Replaces a task with its process's pid in the workload. Ends the program if it has none.
    pub(super) fn workload_pid(&mut self, task: Slot) -> io::Result<()> {
        self.read(task, task, &["task_struct.group_leader"], 8)?;
        self.read(task, task, &["task_struct.thread_pid"], 8)?;
        self.read(B, task, &["pid.level"], 4)?;
        self.code.load(R1, VARIABLES, B.0);
        self.code.jump_if(R1, Equal, 0, self.end);
        self.add(task, self.btf.size("upid")?);
        self.read(task, task, &["pid.numbers", "upid.nr"], 4)
    }

    /// Sets `TASK` and `RECORD`, and writes the record's header.
    pub(super) fn begin(&mut self) -> io::Result<()> {
        self.code.call(Helper::CurrentTask);
        self.code.store(Bits64, VARIABLES, TASK.0, R0);
        self.code.store(Bits64, VARIABLES, A.0, R0);
        self.workload_pid(A)?;

        // The record is the only value of the scratch array, at key 0.
        self.code.store(Bits64, VARIABLES, B.0, 0);
        self.code.load_map(R1, self.scratch);
        self.code.address(R2, VARIABLES, B.0);
        self.code.call(Helper::MapLookup);
        self.code.jump_if(R0, Equal, 0, self.end);
        self.code.set(RECORD, R0);

        self.code.load(R1, VARIABLES, A.0);
        self.code.store(Bits32, RECORD, record::PID, R1);
        for (helper, width, field) in [
            (Helper::ThreadId, Bits32, record::THREAD),
            (Helper::UserId, Bits32, record::UID),
            (Helper::Time, Bits64, record::TIME),
            (Helper::CgroupId, Bits64, record::CGROUP),
        ] {
            self.code.call(helper);
            self.code.store(width, RECORD, field, R0);
        }
        Ok(())
    }

    /// Sends the record with as many bytes of data as R8 says, or counts it as lost.
    pub(super) fn emit(&mut self, kind: Kind) {
        let sent = self.code.label();
        self.code.store(Bits32, RECORD, record::KIND, kind as i32);
        self.code.load_map(R1, self.ring);
        self.code.set(R2, RECORD);
        self.code.address(R3, R8, DATA);
        self.code.set(R4, 0);
        self.code.call(Helper::RingOutput);
        self.code.jump_if(R0, Equal, 0, sent);

        self.code.load_map_value(R1, self.lost);
        self.code.set(R2, 1);
        self.code.add_atomic(R1, R2);
        self.code.place(sent);
    }

    pub(super) fn emit_value(&mut self, kind: Kind, value: Slot) {
        self.code.load(R1, VARIABLES, value.0);
        self.code.store(Bits64, RECORD, VALUE, R1);
        self.code.set(R8, 0);
        self.emit(kind);
    }

    /// Sends the `struct path` that is a member of the structure that `from` points to.
    pub(super) fn emit_path_in(
        &mut self,
        kind: Kind,
        from: Slot,
        members: &[&str],
    ) -> io::Result<()> {
        self.read(MOUNT, from, &[members, &["path.mnt"]].concat(), 8)?;
        self.read(DENTRY, from, &[members, &["path.dentry"]].concat(), 8)?;
        self.emit_path(kind)
    }

    /// Sends the path of an entry, which is the argument after that of its directory.
    pub(super) fn emit_entry(&mut self, kind: Kind, directory: i16) -> io::Result<()> {
        self.argument(MOUNT, directory);
        self.read(MOUNT, MOUNT, &["path.mnt"], 8)?;
        self.argument(DENTRY, directory + 1);
        self.emit_path(kind)
    }

    /// Sends the path of `MOUNT` and `DENTRY`, by walking up to the process's root directory. The
    /// verifier would follow every round of a plain loop, which takes seconds on an emulated CPU.
    fn emit_path(&mut self, kind: Kind) -> io::Result<()> {
        let step = *self.step.get_or_insert_with(|| self.code.label());
        self.read(A, TASK, &["task_struct.fs"], 8)?;
        self.read(ROOT_MOUNT, A, &["fs_struct.root", "path.mnt"], 8)?;
        self.read(ROOT_DENTRY, A, &["fs_struct.root", "path.dentry"], 8)?;

        self.code.store(Bits64, VARIABLES, SAVED_RECORD.0, RECORD);
        self.code.store(Bits64, RECORD, VALUE, i32::from(record::PATH_TOO_LONG));
        self.code.store(Bits64, RECORD, record::PATH_LEN, 0);

        self.code.set(R1, DEPTH_MAX);
        self.code.load_function(R2, step);
        self.code.address(R3, VARIABLES, SAVED_RECORD.0);
        self.code.set(R4, 0);
        self.code.call(Helper::Loop);

        self.code.load(R8, RECORD, record::PATH_LEN);
        self.code.op(Op::And, R8, i32::from(DATA_MAX - 1));
        self.emit(kind);
        Ok(())
    }

    /// Writes the function that takes one step towards the root. It returns 1 to end the walk.
    fn write_step(&mut self) -> io::Result<()> {
        let [below_root, name, whole, unreachable, too_long] = [(); 5].map(|()| self.code.label());
        let embedded = self.btf.offset("mount.mnt")?;

        // The loop passes the address of `SAVED_RECORD`, from which the caller's variables follow.
        self.code.address(VARIABLES, R2, -SAVED_RECORD.0);
        self.code.load(RECORD, VARIABLES, SAVED_RECORD.0);
        self.jump_if_slots(DENTRY, NotEqual, ROOT_DENTRY, below_root);
        self.jump_if_slots(MOUNT, Equal, ROOT_MOUNT, whole);

        self.code.place(below_root);
        self.read(A, MOUNT, &["vfsmount.mnt_root"], 8)?;
        self.jump_if_slots(DENTRY, NotEqual, A, name);

        // At the top of a mount, continue from its mount point.
        self.add(MOUNT, -embedded);
        self.read(A, MOUNT, &["mount.mnt_parent"], 8)?;
        self.jump_if_slots(MOUNT, Equal, A, unreachable);
        self.read(DENTRY, MOUNT, &["mount.mnt_mountpoint"], 8)?;
        self.read(MOUNT, MOUNT, &["mount.mnt_parent"], 8)?;
        self.add(MOUNT, embedded);
        self.code.leave(0);

        self.code.place(name);
        self.read(A, DENTRY, &["dentry.d_name", "qstr.name"], 8)?;
        self.read(B, DENTRY, &["dentry.d_parent"], 8)?;
        // A file that is in no directory, such as one in memory, is its own parent.
        self.jump_if_slots(DENTRY, Equal, B, unreachable);
        self.code.store(Bits64, VARIABLES, DENTRY.0, R2);
        self.code.load(R8, RECORD, record::PATH_LEN);
        self.code.jump_if(R8, Greater, PATH_MAX, too_long);
        self.code.address(R1, RECORD, DATA);
        self.code.op(Op::Add, R1, R8);
        self.code.set(R2, NAME_MAX);
        self.code.load(R3, VARIABLES, A.0);
        self.code.call(Helper::ReadKernelText);
        self.code.op(Op::Add, R8, R0);
        self.code.store(Bits64, RECORD, record::PATH_LEN, R8);
        self.code.leave(0);

        for (label, value) in [
            (too_long, record::PATH_TOO_LONG),
            (unreachable, record::PATH_UNREACHABLE),
            (whole, record::PATH_WHOLE),
        ] {
            self.code.place(label);
            self.code.store(Bits64, RECORD, VALUE, i32::from(value));
            self.code.leave(1);
        }
        Ok(())
    }
}
