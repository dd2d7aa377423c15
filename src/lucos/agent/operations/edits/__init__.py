"""Operations that read and edit the settings of existing VMs."""
