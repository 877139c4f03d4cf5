//! Encodes the few eBPF instructions (RFC 9669) that the programs use.

use std::os::fd::{AsRawFd, BorrowedFd};

/// The code of the only instruction that takes two places.
const LOAD_WIDE: u8 = 0x18;

/// A register. R0 is for results, R1 to R5 are for arguments, and R6 to R9 survive calls.
#[derive(Debug, Clone, Copy)]
pub(super) struct Register(u8);

pub(super) const R0: Register = Register(0);
pub(super) const R1: Register = Register(1);
pub(super) const R2: Register = Register(2);
pub(super) const R3: Register = Register(3);
pub(super) const R4: Register = Register(4);
pub(super) const R6: Register = Register(6);
pub(super) const R7: Register = Register(7);
pub(super) const R8: Register = Register(8);
pub(super) const R9: Register = Register(9);
/// The end of the stack.
pub(super) const FRAME: Register = Register(10);

/// The second operand of an instruction.
#[derive(Debug, Clone, Copy)]
pub(super) enum Operand {
    Register(Register),
    Number(i32),
}

impl From<Register> for Operand {
    fn from(register: Register) -> Self {
        Self::Register(register)
    }
}

impl From<i32> for Operand {
    fn from(number: i32) -> Self {
        Self::Number(number)
    }
}

/// An operation on 64 bits.
#[derive(Debug, Clone, Copy)]
pub(super) enum Op {
    Add = 0x07,
    Subtract = 0x17,
    And = 0x57,
    Move = 0xb7,
}

/// The condition of a jump. Comparisons are unsigned, except for `SignedLess`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Condition {
    Equal = 0x15,
    Greater = 0x25,
    NotEqual = 0x55,
    Less = 0xa5,
    SignedLess = 0xc5,
}

/// The width of an access to memory.
#[derive(Debug, Clone, Copy)]
pub(super) enum Width {
    Bits32 = 0x00,
    Bits64 = 0x18,
}

/// A function of the kernel that programs can call.
#[derive(Debug, Clone, Copy)]
pub(super) enum Helper {
    MapLookup = 1,
    Time = 5,
    ThreadId = 14,
    UserId = 15,
    CurrentTask = 35,
    CgroupId = 80,
    ReadUser = 112,
    ReadKernel = 113,
    ReadKernelText = 115,
    RingOutput = 130,
    Loop = 181,
}

/// The target of jumps.
#[derive(Debug, Clone, Copy)]
pub(super) struct Label(usize);

/// `struct bpf_insn`.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub(super) struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    number: i32,
}

/// A complete program.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) code: Vec<Instruction>,
    /// The position of each function.
    pub(super) functions: Vec<usize>,
}

/// A program that is being written.
#[derive(Debug, Default)]
pub(super) struct Assembler {
    code: Vec<Instruction>,
    /// The position of each label.
    labels: Vec<usize>,
    /// The position and the target of each jump, and of each reference to a function.
    jumps: Vec<(usize, Label)>,
}

impl Assembler {
    pub(super) fn op(&mut self, op: Op, to: Register, with: impl Into<Operand>) {
        self.with_operand(op as u8, to, with.into());
    }

    pub(super) fn set(&mut self, to: Register, value: impl Into<Operand>) {
        self.op(Op::Move, to, value);
    }

    /// Sets a register to the sum of another and a number.
    pub(super) fn address(&mut self, to: Register, base: Register, offset: impl Into<i32>) {
        self.set(to, base);
        self.op(Op::Add, to, offset.into());
    }

    pub(super) fn load(&mut self, to: Register, base: Register, offset: i16) {
        self.push(0x61 | Width::Bits64 as u8, to, base, offset, 0);
    }

    pub(super) fn store(
        &mut self,
        width: Width,
        base: Register,
        offset: i16,
        value: impl Into<Operand>,
    ) {
        match value.into() {
            Operand::Register(from) => self.push(0x63 | width as u8, base, from, offset, 0),
            Operand::Number(number) => self.push(0x62 | width as u8, base, R0, offset, number),
        }
    }

    /// Atomically adds a register to the 64 bits at an address.
    pub(super) fn add_atomic(&mut self, address: Register, value: Register) {
        self.push(0xc3 | Width::Bits64 as u8, address, value, 0, 0);
    }

    pub(super) fn load_map(&mut self, to: Register, map: BorrowedFd<'_>) {
        self.load_wide(to, 1, map.as_raw_fd());
    }

    /// Loads the address of the only value of an array.
    pub(super) fn load_map_value(&mut self, to: Register, map: BorrowedFd<'_>) {
        self.load_wide(to, 2, map.as_raw_fd());
    }

    pub(super) fn load_function(&mut self, to: Register, function: Label) {
        self.jumps.push((self.code.len(), function));
        self.load_wide(to, 4, 0);
    }

    /// Returns from the function.
    pub(super) fn leave(&mut self, result: i32) {
        self.set(R0, result);
        self.push(0x95, R0, R0, 0, 0);
    }

    pub(super) fn call(&mut self, helper: Helper) {
        self.push(0x85, R0, R0, 0, helper as i32);
    }

    /// Returns a new label, which [`Self::place`] must position.
    pub(super) fn label(&mut self) -> Label {
        self.labels.push(0);
        Label(self.labels.len() - 1)
    }

    pub(super) fn place(&mut self, label: Label) {
        self.labels[label.0] = self.code.len();
    }

    pub(super) fn jump_if(
        &mut self,
        left: Register,
        condition: Condition,
        right: impl Into<Operand>,
        to: Label,
    ) {
        self.jumps.push((self.code.len(), to));
        self.with_operand(condition as u8, left, right.into());
    }

    /// Resolves the jumps. `function` is the start of the program's second function, if it has one.
    pub(super) fn finish(mut self, function: Option<Label>) -> Program {
        for (at, label) in self.jumps {
            let distance = self.labels[label.0].cast_signed() - at.cast_signed() - 1;
            let distance = i16::try_from(distance).expect("programs are short");
            match &mut self.code[at] {
                Instruction { code: LOAD_WIDE, number, .. } => *number = distance.into(),
                Instruction { offset, .. } => *offset = distance,
            }
        }
        let functions = [0].into_iter().chain(function.map(|it| self.labels[it.0])).collect();
        Program { code: self.code, functions }
    }

    /// Loads an address that the kernel fills in. `kind` is a BPF_PSEUDO_* of its bpf.h.
    fn load_wide(&mut self, to: Register, kind: u8, number: i32) {
        self.push(LOAD_WIDE, to, Register(kind), 0, number);
        self.push(0, R0, R0, 0, 0);
    }

    fn with_operand(&mut self, code: u8, to: Register, operand: Operand) {
        match operand {
            Operand::Register(from) => self.push(code | 0x08, to, from, 0, 0),
            Operand::Number(number) => self.push(code, to, R0, 0, number),
        }
    }

    fn push(&mut self, code: u8, to: Register, from: Register, offset: i16, number: i32) {
        self.code.push(Instruction { code, registers: (from.0 << 4) | to.0, offset, number });
    }
}
