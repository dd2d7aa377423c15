<!-- As the release 0.2.0 wrote it. -->
<domain type="qemu">
  <name>ve.a</name>
  <uuid>$uuid</uuid>
  <metadata><vm xmlns='urn:lucos:vm:1'>{"lucos":1,"type":"VmSpec","value":{"id":"ve.a","ve":"ve","image":"mini","cpu":2,"memory_mib":128,"workload":"tick","constraints":[],"leased":false,"heartbeat_s":0.0,"interface":null,"cloud_init":null,"cpu_model":"Westmere","machine":"","adopted":null,"fresh":false,"disk_gib":0,"lan":null,"disks":[],"durability":"host","hardware":{},"cdroms":[],"cards":[],"leases":[],"cpu_max":0,"memory_max_mib":0,"limits":{},"lan_allow":null,"uuid":""}}</vm></metadata>
  <memory unit='MiB'>128</memory>
  <vcpu>2</vcpu>
  <os>
    <type arch='x86_64' machine='pc'>hvm</type>
    <smbios mode='sysinfo'/>
  </os>
  <sysinfo type='smbios'><system><entry name='serial'>luc.name=ve.a luc.workload=tick</entry></system></sysinfo>
  <features><acpi/><tcg><tb-cache unit='MiB'>34</tb-cache></tcg></features>
  <cpu mode='custom' match='exact'><model fallback='forbid'>Westmere</model></cpu>
  <clock offset='utc'><timer name='hpet' present='no'/></clock>
  <on_poweroff>destroy</on_poweroff>
  <on_reboot>restart</on_reboot>
  <on_crash>destroy</on_crash>
  <devices>
    <disk type='network' device='disk'>
      <driver name='qemu' type='raw' cache='none' discard='unmap' error_policy='stop' rerror_policy='stop'/>
      <source protocol='nbd' name="$uuid"><host transport='unix' socket="$disks_socket"/><reconnect delay='300'/></source>
      <target dev='vda' bus='virtio'/><boot order='1'/>
    </disk>
    <controller type='usb' model='none'/>
    <controller type='virtio-serial' index='0' ports='4'/>
    <serial type='pty'><log file="$console_log" append='on'/></serial>
    <channel type='unix'><source mode='bind'/><target type='virtio' name='org.lucos.guest.0'/></channel>
    <panic model='isa'/>
    <channel type='unix'><source mode='bind'/><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <graphics type='vnc'><listen type='none'/></graphics>
    <video><model type='vga' vram='1024'/></video>
    <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
    <memballoon model='virtio' freePageReporting='on'><stats period='10'/></memballoon>
  </devices>
  <capabilities xmlns='http://libvirt.org/schemas/domain/qemu/1.0'>
    <del capability='cpu-unavailable-features'/>
  </capabilities>
</domain>
