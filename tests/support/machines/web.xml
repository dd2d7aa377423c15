<domain type='kvm'>
  <name>web</name>
  <memory unit='KiB'>262144</memory>
  <vcpu current='2'>4</vcpu>
  <novelty/>
  <os><type arch='x86_64' machine='pc-q35-7.2'>hvm</type></os>
  <devices>
    <disk type='file' device='disk'><source file='/srv/vms/data.vmdk'/><target dev='vda' bus='virtio'/></disk>
    <disk type='file' device='disk'><source file='/srv/vms/system.vmdk'/><target dev='vdb' bus='virtio'/><boot order='1'/></disk>
    <disk type='file' device='cdrom'><source file='/srv/setup.iso'/><target dev='sda' bus='sata'/></disk>
    <interface type='network'><mac address='00:50:56:0a:00:01'/><source network='front'/><model type='virtio'/></interface>
    <interface type='bridge'><mac address='00:50:56:0a:00:02'/><source bridge='back'/><model type='virtio'/></interface>
    <sound model='ich9'/>
  </devices>
</domain>
