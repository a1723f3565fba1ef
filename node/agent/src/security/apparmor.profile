# For containers that ask for no other. What they may do is decided by their namespaces and capabilities;
# this closes the ways past those.
abi <abi/3.0>,

profile trireme-default flags=(attach_disconnected,mediate_deleted) {
  capability,
  file,
  network,
  unix,
  umount,
  deny mount,

  # The node ends containers; they reach only their like.
  signal receive,
  signal send peer=trireme-default,
  ptrace (readby, tracedby),
  ptrace (read, trace) peer=trireme-default,

  # The kernel's memory, and settings of the whole machine.
  deny /proc/{kcore,kmem,mem,sysrq-trigger} rwlk,
  deny /proc/* w,
  deny /proc/{acpi,bus,driver,fs,irq,scsi}/** w,
  deny /proc/sys/{abi,debug,dev,fs,user,vm}/** w,
  deny /proc/sys/kernel/{[^s],s[^h],sh[^m]}** w,
  deny /sys/{block,bus,class,dev,devices,hypervisor,kernel,module,power}/** wlk,
  deny /sys/fs/{[^c],c[^g]}** wlk,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwlk,
}
