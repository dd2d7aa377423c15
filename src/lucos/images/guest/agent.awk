# What hosts ask of qemu-guest-agent: to run commands, to write files, and to write all before a checkpoint.
# The shell would read requests byte by byte.

function text(field,    rest) {
    rest = substr(request, index(request, "\"" field "\":\"") + length(field) + 4)
    return substr(rest, 1, index(rest, "\"") - 1)
}
function number(field,    rest) { # as text: awk rounds long ones
    rest = substr(request, index(request, "\"" field "\":") + length(field) + 3, 24)
    sub(/[,}].*/, "", rest)
    return rest
}
function done(value) { return "{\"return\":" value "}" }
function failed(why, class) { return "{\"error\":{\"class\":\"" (class ? class : "GenericError") "\",\"desc\":\"" why "\"}}" }
function shell(line) { print line | "sh >/dev/null 2>&1"; fflush("") }

function escaped(base64,    at, bits, count, byte, all) { # decoded, as one word of the shell
    sub(/=+$/, "", base64)
    for (at = 1; at <= length(base64); at++) {
        bits = bits * 64 + index(DIGITS, substr(base64, at, 1)) - 1
        if ((count += 6) < 8) continue
        byte = rshift(bits, count -= 8); bits -= lshift(byte, count)
        all = all (byte == 39 ? "'\\''" : sprintf("%c", byte))
    }
    return "'" all "'"
}
# Its input is a line of the shell. A process costs more than decoding a short one here.
function execute(    file, line) {
    file = "/run/exec" ++serial; running[serial] = file
    line = text("input-data")
    if (length(line) <= 100) line = escaped(line)
    else { print line >file; close(file); line = "\"$(base64 -d " file ")\"" }
    shell("run " file " " line " &")
    return done("{\"pid\":" serial "}")
}
function status(pid,    file, code, out, err) {
    if (!(pid in running)) return failed("no such command")
    file = running[pid]
    getline code <(file ".code"); close(file ".code")
    if (code == "") return done("{\"exited\":false}")
    getline out <(file ".out64"); close(file ".out64")
    getline err <(file ".err64"); close(file ".err64")
    delete running[pid]
    litter = litter " " file " " file ".*"
    if (length(litter) + length(out) + length(err) > 1000) { shell("rm -f" litter); litter = "" }
    return done("{\"exited\":true,\"exitcode\":" code ",\"out-data\":\"" out "\",\"err-data\":\"" err "\"}")
}
function store(handle, closing,    data) {
    if (!(handle in files)) return failed("no such file")
    if (closing) {
        data = close(files[handle]); delete files[handle]
        return data ? failed("no space left") : done("{}")
    }
    data = text("buf-b64")
    print data | files[handle]
    return done("{}")
}
function answer(command) {
    if (command == "guest-sync") return done(number("id"))
    if (command == "guest-sync-delimited") return "\377" done(number("id"))
    if (command == "guest-ping") return done("{}")
    if (command == "guest-exec") return execute()
    if (command == "guest-exec-status") return status(number("pid"))
    if (command == "guest-file-open") {
        files[++serial] = "base64 -d >" text("path") " || ! cat >/dev/null"
        return done(serial)
    }
    if (command == "guest-file-write") return store(number("handle"))
    if (command == "guest-file-close") return store(number("handle"), 1)
    # FAT cannot be frozen, but read only comes to the same: all is on the disk, which is marked as in order.
    if (command == "guest-fsfreeze-freeze") {
        frozen = !system(": >/run/frozen; for _ in 1 2 3 4 5; do mount -o remount,ro /disk && exit; sleep 0.1; done; ! rm /run/frozen")
        return frozen ? done(1) : failed("the disk is busy")
    }
    if (command == "guest-fsfreeze-thaw") {
        if (frozen) frozen = system("mount -o remount,rw /disk; rm -f /run/frozen")
        return done(1)
    }
    if (command == "guest-fsfreeze-status") return done(frozen ? "\"frozen\"" : "\"thawed\"")
    return failed("this guest knows no such command", "CommandNotFound")
}
BEGIN {
    DIGITS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
    shell("run() { sh -c \"$2\" </dev/null >$1.out 2>$1.err; code=$?")
    shell("ulimit -f 2732") # a little more than the host takes of each stream
    shell("for each in $1.out $1.err; do [ ! -s $each ] || base64 -w0 $each >${each}64; done; echo $code >$1.code; }")
    for (;;) {
        # Without a host at the other end a read returns at once.
        if ((getline request <"/dev/stdin") <= 0) system("sleep 0.2")
        else { print answer(text("execute")); fflush("") }
    }
}
