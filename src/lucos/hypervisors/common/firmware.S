# Firmware that does once what every kernel does, then tells QEMU's isa-debug-exit that all of it worked.
# It lies at 0xf0000, without a BIOS.

.set HERE, 0xf0000
.set DONE, 21

.macro gate vector, handler
    movabs $((\handler - base) | 8 << 16 | 0x8e00 << 32 | 0xf << 48), %rax
    mov %rax, 0x4000 + 16 * \vector
.endm

.code16
base:
    cli
    xor %ax, %ax
    mov %ax, %ds
    mov %ax, %es
    mov $0x1000, %di
    mov $0x1000, %cx
    rep stosl                       # room for page tables and gates
    movw $0x2007, 0x1000            # the first 2 MiB, and again at the half where kernels live
    movw $0x2007, 0x1800
    movw $0x3007, 0x2000
    movw $0x0087, 0x3000
    movl $0xfee00097, 0x3008        # the local APIC
    lgdtl %cs:gdt_place - base
    mov $0x620, %eax                # PAE, SSE
    mov %eax, %cr4
    mov $0x1000, %eax
    mov %eax, %cr3
    mov $0xc0000080, %ecx           # EFER: long mode, syscall
    rdmsr
    or $0x101, %ax
    wrmsr
    mov $0x80010013, %eax           # paging, also for writes of the kernel
    mov %eax, %cr0
    ljmpl $8, $(HERE + long - base)

.code64
long:
    mov $16, %eax
    mov %eax, %ss
    mov $0x9000, %esp
    gate 6, invalid
    gate 14, fault
    gate 32, timer
    lidt HERE + idt_place - base

    ud2                             # an exception, and back
    xor %eax, %eax
    cpuid

    movabs $0xffff800000000600, %rbx
    mov %esp, (%rbx)
    cmp %esp, 0x400600              # a page that the fault's handler maps
    jne bad

    mov $0xc0000081, %ecx           # STAR, LSTAR, SFMASK
    xor %eax, %eax
    mov $0x00100008, %edx
    wrmsr
    inc %ecx
    mov $(HERE + entry - base), %eax
    xor %edx, %edx
    wrmsr
    mov $(HERE + user - base), %ecx # to user mode, and back
    mov $2, %r11d
    sysretq
user:
    addps %xmm0, %xmm0
    syscall
entry:
    swapgs
    cmp $(HERE + entry - base), %ecx
    jne bad

    movl $0x1ff, 0x2000f0           # the local APIC's timer ends a pause
    movl $32, 0x200320
    movl $1000, 0x200380
    sti
1:  hlt
    jmp 1b

timer:
    mov $DONE, %al
    out %al, $0xf4
bad:
    hlt
    jmp bad

invalid:
    addq $2, (%rsp)
    iretq
fault:
    mov %cr2, %rax
    cmp $0x400600, %eax
    jne bad
    movw $0x0087, 0x3010
    add $8, %rsp
    iretq

gdt:
    .quad 0, 0x00af9b000000ffff, 0x00cf93000000ffff, 0x00cff3000000ffff, 0x00affb000000ffff
gdt_place:
    .word gdt_place - gdt - 1
    .long HERE + gdt - base
idt_place:
    .word 33 * 16 - 1
    .quad 0x4000
