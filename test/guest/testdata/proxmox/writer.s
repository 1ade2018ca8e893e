# A boot sector that counts in a register, and writes each number n to sector 1 + n % SLOTS. Before,
# it checks that the sector has n - SLOTS. So it notices a lost write, a stale read and another writer.
# It prints "." for each write, and stops with "E" after an I/O error, or "X" after wrong data.
	.code16
	.set	SLOTS, 8
	.set	BUFFER, 0x8000

	xor	%ax, %ax
	mov	%ax, %ds
	xor	%edi, %edi
resume:	call	read			# go on after the highest number on the disk
	cmp	%edi, BUFFER
	jb	next
	mov	BUFFER, %edi
	inc	%edi
	jmp	resume

next:	call	read
	mov	%edi, %eax
	sub	$SLOTS, %eax
	jae	1f
	xor	%eax, %eax
1:	cmp	%eax, BUFFER
	mov	$'X', %al
	jne	stop
	mov	%edi, BUFFER
	mov	$0x4300, %ax
	call	disk
	mov	$'.', %al
	out	%al, $0xe9
	inc	%edi
	sti
	hlt				# until the timer ticks
	jmp	next

read:	mov	$0x4200, %ax
disk:	mov	%di, %bx
	and	$SLOTS - 1, %bx
	inc	%bx
	mov	%bx, sector
	mov	$packet, %si
	mov	$0x80, %dl
	int	$0x13
	mov	$'E', %al
	jc	stop
	ret

stop:	out	%al, $0xe9
	cli
1:	hlt
	jmp	1b

packet:	.word	16, 1, BUFFER, 0
sector:	.quad	0

	.org	510
	.word	0xaa55
