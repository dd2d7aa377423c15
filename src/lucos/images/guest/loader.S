# The boot sector of the mini guest. loader.py prepares all that it reads.
# It lies at 0x7c3e, after the fields of FAT.

.set HEAD, 0x1000                       # a segment; the others are offsets in it
.set STACK, 0xa000
.set REQUEST, 0xb000
.set STATUS, 0xb010
.set DRIVE, 0xb100
.set RING, 0xc000

.macro tell register, value, from       # virtio 1.2, 4.1.4.10: the legacy registers
    lea \register(%bp), %dx
    mov $\value, \from
    out \from, %dx
.endm

.code16
    ljmp $0, $1f
1:  xor %ax, %ax
    mov %ax, %ds
    mov %ax, %es
    mov %ax, %ss
    mov $0x7000, %sp
    sti
    mov %dl, drive
    call read
    push $HEAD
    pop %ds

    mov $DRIVE, %si                     # EDD 3.0: the PCI device of the boot disk
    movw $74, (%si)
    mov $0x48, %ah
    int $0x13
    mov 49(%si), %bl
    shl $3, %bl
    or 50(%si), %bl
    mov 48(%si), %bh
    xor %di, %di
    mov $0xb10a, %ax
    int $0x1a
    cmp $0x10011af4, %ecx               # virtio-blk with legacy registers
    jne by_bios
    mov $0x10, %di
    mov $0xb10a, %ax
    int $0x1a
    and $~3, %cx
    mov %cx, %bp
    tell 14, 0, %ax
    lea 12(%bp), %dx
    in %dx, %ax
    cmp $256, %ax                       # the size that the ring was made for
    jne by_bios

    tell 18, 0, %al                     # reset
    tell 18, 3, %al
    tell 4, 0, %eax                     # no features
    tell 8, (HEAD*16+RING)>>12, %eax
    tell 18, 7, %al
    tell 16, 0, %ax                     # the request is in the ring already
1:  hlt                                 # until the next tick of the timer
    cmpb $0xff, STATUS
    je 1b
    tell 18, 0, %al
    cmpb $0, STATUS
    je linux
failed:
    int $0x18

by_bios:                                # the same two buffers, 32 KiB at a time through 0x20000
    mov REQUEST+8, %eax
    push %ds
    pop %fs
    push %cs
    pop %ds
    mov %eax, sector
    movb $64, count
    movw $0x2000, segment
    mov $RING+16, %di
1:  call read
    mov %fs:(%di), %eax
    mov %ax, target+2
    shr $16, %eax
    mov %al, target+4
    mov %ah, target+7
    mov $moves, %si
    mov $0x4000, %cx
    mov $0x87, %ah
    int $0x15
    jc failed
    addl $64, sector
    addl $0x8000, %fs:(%di)
    subl $0x8000, %fs:8(%di)
    jnz 1b
    add $16, %di
    cmp $RING+48, %di
    jne 1b

linux:
    cli
    mov $HEAD, %ax
    mov %ax, %ds
    mov %ax, %es
    mov %ax, %ss
    mov $STACK, %sp
    ljmp $HEAD+0x20, $0

read:
    mov $packet, %si
    mov drive, %dl
    mov $0x42, %ah
    int $0x13
    jc failed
    ret

moves:   .quad 0, 0, 0x93020000ffff
target:  .quad 0x93000000ffff, 0, 0
drive:   .byte 0
packet:  .word 16
count:   .word 120, 0
segment: .word HEAD
sector:                                 # loader.py appends where the head is
