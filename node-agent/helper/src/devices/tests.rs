use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;

use super::*;

/// A card with a graphics and an audio function in one group.
const GPU: &str = "0000:01:00.0";
const AUDIO: &str = "0000:01:00.1";

#[derive(Debug, Default)]
struct Machine {
    devices: Vec<Device>,
    journal: Option<Vec<u8>>,
    /// A VM has had the card since its last reset.
    is_dirty: bool,
    is_in_use: bool,
    cannot_reset: bool,
    writes: u32,
    /// The writes that fail. An open end stands for a killed helper.
    failing: Option<std::ops::Range<u32>>,
}

#[derive(Debug, Clone)]
struct Fake(Rc<RefCell<Machine>>);

impl Fake {
    fn new() -> Self {
        let device = |text| Device {
            address: address(text),
            vendor: 0x10de,
            id: 1,
            class: 3,
            driver: Some("host".into()),
            driver_override: None,
            group: Some(7),
            numa_node: None,
            memory_mib: None,
            virtual_functions: 0,
            is_virtual: false,
            reset_methods: "flr".into(),
        };
        let devices = vec![device(GPU), device(AUDIO)];
        Self(Rc::new(RefCell::new(Machine { devices, ..Machine::default() })))
    }

    fn write(&self, change: impl FnOnce(&mut Machine)) -> io::Result<()> {
        let machine = &mut *self.0.borrow_mut();
        machine.writes += 1;
        if machine.failing.as_ref().is_some_and(|it| it.contains(&machine.writes)) {
            return Err(io::Error::other("injected"));
        }
        change(machine);
        let is_hosts = machine.devices[0].driver.as_deref() == Some("host");
        assert!(!(is_hosts && machine.is_dirty), "the host got a card that was not reset");
        Ok(())
    }

    fn change(&self, address: &Address, change: impl FnOnce(&mut Device)) -> io::Result<()> {
        self.write(|it| change(it.devices.iter_mut().find(|it| it.address == *address).unwrap()))
    }

    /// Starts a helper on this machine.
    fn helper(&self, running: &[Name]) -> Devices<Self> {
        let journal = self.0.borrow().journal.clone();
        let listed = vec![address(GPU), address(AUDIO)];
        Devices::recover(self.clone(), listed, journal.as_deref(), |it| running.contains(it))
            .unwrap()
    }

    fn is_as_new(&self) -> bool {
        self.0.borrow().devices == Self::new().0.borrow().devices
    }
}

impl Bus for Fake {
    fn device(&self, address: &Address) -> Option<Device> {
        self.0.borrow().devices.iter().find(|it| it.address == *address).cloned()
    }

    fn endpoints(&self, _: u32) -> Vec<Device> {
        self.0.borrow().devices.clone()
    }

    fn usage(&self, _: &Device) -> Option<String> {
        self.0.borrow().is_in_use.then(|| "drives a display".into())
    }

    fn unbind(&mut self, address: &Address) -> io::Result<()> {
        self.change(address, |it| it.driver = None)
    }

    fn set_override(&mut self, address: &Address, driver: Option<&str>) -> io::Result<()> {
        self.change(address, |it| it.driver_override = driver.map(str::to_owned))
    }

    fn probe(&mut self, address: &Address) -> io::Result<()> {
        self.change(address, |it| {
            it.driver.get_or_insert(it.driver_override.clone().unwrap_or("host".into()));
        })
    }

    fn reset(&mut self, _: &Address) -> io::Result<()> {
        if self.0.borrow().cannot_reset {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.write(|it| it.is_dirty = false)
    }

    fn write_journal(&mut self, journal: &[u8]) -> io::Result<()> {
        self.write(|it| it.journal = Some(journal.to_vec()))
    }

    fn completed(&mut self, _: &'static str, _: &Address) {}
}

fn address(text: &str) -> Address {
    text.to_owned().try_into().unwrap()
}

fn name(text: &str) -> Name {
    Name::of(Path::new(text))
}

fn settle(devices: &mut Devices<Fake>) {
    while devices.release_next() {}
}

/// Runs a sandbox from bind to release.
fn run_sandbox(fake: &Fake, devices: &mut Devices<Fake>) {
    if devices.bind(&name("a"), &address(GPU), 1).is_ok() {
        fake.0.borrow_mut().is_dirty = true;
        devices.started(&name("a"));
        devices.release(&name("a"));
    }
    settle(devices);
}

#[test]
fn a_kill_or_a_failure_at_any_step_leaks_nothing() {
    let fake = Fake::new();
    run_sandbox(&fake, &mut fake.helper(&[]));
    assert!(fake.is_as_new());
    let steps = fake.0.borrow().writes;
    for failing in (1..=steps).flat_map(|step| [step..step + 1, step..u32::MAX]) {
        let fake = Fake::new();
        fake.0.borrow_mut().failing = Some(failing.clone());
        let mut first = fake.helper(&[]);
        run_sandbox(&fake, &mut first);
        let is_reported = first.status().iter().all(|it| it.problem.is_some());
        assert!(fake.is_as_new() || is_reported, "{failing:?}");
        fake.0.borrow_mut().failing = None;
        let mut second = fake.helper(&[]);
        settle(&mut second);
        assert!(fake.is_as_new(), "{failing:?}: {fake:?}");
        assert_eq!(second.bind(&name("b"), &address(GPU), 1), Ok(()), "{failing:?}");
    }
}

#[test]
fn a_group_has_one_owner_also_after_a_restart() {
    let fake = Fake::new();
    fake.helper(&[]).bind(&name("a"), &address(GPU), 1).unwrap();
    let golden = include_str!("journal-1.json").trim_end().as_bytes();
    assert_eq!(fake.0.borrow().journal.as_deref(), Some(golden));
    let mut devices = fake.helper(&[name("a")]);
    devices.disconnected(1);
    settle(&mut devices);
    assert_eq!(devices.assigned(&name("a")), [(address(GPU), 7)]);
    for function in [GPU, AUDIO].map(address) {
        assert_eq!(devices.bind(&name("b"), &function, 2), Err(Problem::Assigned(function)));
    }
    devices.release(&name("a"));
    assert_eq!(devices.bind(&name("b"), &address(GPU), 2), Ok(()));
    devices.disconnected(2);
    settle(&mut devices);
    assert!(fake.is_as_new());
}

#[test]
fn a_card_that_fails_its_reset_is_kept_from_the_host_and_from_sandboxes() {
    let fake = Fake::new();
    let mut devices = fake.helper(&[]);
    devices.bind(&name("a"), &address(GPU), 1).unwrap();
    fake.0.borrow_mut().is_dirty = true;
    fake.0.borrow_mut().cannot_reset = true;
    devices.release(&name("a"));
    settle(&mut devices);
    assert!(devices.status()[0].problem.is_some());
    let refused = devices.bind(&name("b"), &address(GPU), 1);
    assert!(matches!(refused, Err(Problem::Failed { action: "reset", .. })), "{refused:?}");
}

#[test]
fn unsuitable_devices_are_not_touched() {
    let gpu = address(GPU);
    let other = address("0000:01:00.2");
    let refusal = |change: &dyn Fn(&mut Machine)| {
        let fake = Fake::new();
        change(&mut fake.0.borrow_mut());
        let refusal = fake.helper(&[]).bind(&name("a"), &gpu, 1).unwrap_err();
        assert_eq!(fake.0.borrow().writes, 0);
        refusal
    };
    assert_eq!(refusal(&|it| it.devices.clear()), Problem::Missing(gpu.clone()));
    assert_eq!(refusal(&|it| it.devices[0].group = None), Problem::NoGroup(gpu.clone()));
    assert_eq!(refusal(&|it| it.devices[0].reset_methods.clear()), Problem::NoReset(gpu.clone()));
    assert!(matches!(refusal(&|it| it.is_in_use = true), Problem::InUse { .. }));
    let shared = refusal(&|it| it.devices[1].address = other.clone());
    assert!(matches!(shared, Problem::SharedGroup { .. }));
    let unlisted = Fake::new().helper(&[]).bind(&name("a"), &other, 1);
    assert_eq!(unlisted, Err(Problem::NotListed(other)));
}
