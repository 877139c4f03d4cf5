//! Tests of the identity of a VM.

use std::process::Command;

use super::*;

#[tokio::test]
async fn a_vm_is_found_by_its_directory_until_it_exits() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(Vm::vmm_in(dir.path()), None);
    let child = Command::new("sleep").arg("1000").current_dir(dir.path()).spawn().unwrap();
    let vm = Vm::started(child, dir.path(), Vmm::CloudHypervisor).unwrap();
    let while_it_ran = Vm::vmm_in(dir.path());
    let recorded = Vm::recorded(dir.path()).map(|recorded| recorded.identity().clone());
    assert_eq!(recorded.as_ref(), Some(vm.identity()));
    vm.kill().unwrap();
    vm.wait_exit().await;
    assert_eq!(while_it_ran, Some(Vmm::CloudHypervisor));
    assert_eq!(Vm::vmm_in(dir.path()), None);
    assert!(Vm::recorded(dir.path()).is_none());
}

/// A VMM can write to its own directory, and could try to get its neighbour killed in its
/// place.
#[tokio::test]
async fn a_forged_identity_of_another_vm_is_ignored() {
    let own = tempfile::tempdir().unwrap();
    let neighbours = tempfile::tempdir().unwrap();
    let child = Command::new("sleep").arg("1000").current_dir(neighbours.path()).spawn();
    let vm = Vm::started(child.unwrap(), neighbours.path(), Vmm::Qemu).unwrap();
    fs::copy(neighbours.path().join(IDENTITY_FILE), own.path().join(IDENTITY_FILE)).unwrap();
    let program = vm.identity().executable.clone();
    let found = Vm::find(own.path(), &program, Vmm::Qemu);
    let believed = (found.is_some(), Vm::vmm_in(own.path()), Vm::recorded(own.path()).is_some());
    let is_known = Vm::find(neighbours.path(), &program, Vmm::Qemu).is_some();
    vm.kill().unwrap();
    vm.wait_exit().await;
    assert_eq!(believed, (false, None, false));
    assert!(is_known);
}
