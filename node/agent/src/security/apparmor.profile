# Default profile for containers. Namespaces and capabilities provide the main isolation; this profile blocks ways
# to bypass them.
abi <abi/3.0>,

profile trireme-default flags=(attach_disconnected,mediate_deleted) {
  capability,
  file,
  network,
  unix,
  umount,
  deny mount,

  # The node may signal containers. Containers may reach only processes with this profile.
  signal receive,
  signal send peer=trireme-default,
  ptrace (readby, tracedby),
  ptrace (read, trace) peer=trireme-default,

  # Kernel memory and host-wide settings.
  deny /proc/{kcore,kmem,mem,sysrq-trigger} rwlk,
  deny /proc/* w,
  deny /proc/{acpi,bus,driver,fs,irq,scsi}/** w,
  deny /proc/sys/{abi,debug,dev,fs,user,vm}/** w,
  deny /proc/sys/kernel/{[^s],s[^h],sh[^m]}** w,
  deny /sys/{block,bus,class,dev,devices,hypervisor,kernel,module,power}/** wlk,
  deny /sys/fs/{[^c],c[^g]}** wlk,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwlk,
}
