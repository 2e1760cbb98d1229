/* Merges the section of each function, once the unused ones are gone: so many would slow down every later link. */
SECTIONS {
    .text 0 : { *(.text.unlikely .text.unlikely.*) *(.text .text.*) }
    .rodata 0 : { *(.rodata .rodata..L* .rodata._*) }
    .data.rel.ro 0 : { *(.data.rel.ro .data.rel.ro.*) }
    .gcc_except_table 0 : { *(.gcc_except_table .gcc_except_table.*) }
    /* Nothing refers to the unwind tables or the constructors. */
    .eh_frame 0 : { KEEP(*(.eh_frame)) }
    .init_array 0 : { KEEP(*(.init_array)) }
    .fini_array 0 : { KEEP(*(.fini_array)) }
    /DISCARD/ : { *(.llvmbc .llvmcmd .llvm_addrsig) }
}
