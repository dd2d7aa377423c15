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

function execute(    file) { # its input is a line of the shell
    file = "/run/exec" ++serial
    print text("input-data") >file; close(file)
    running[serial] = 1
    shell("run " file " &")
    return done("{\"pid\":" serial "}")
}
function status(pid,    file, code, out, err) {
    if (!(pid in running)) return failed("no such command")
    file = "/run/exec" pid
    getline code <(file ".code"); close(file ".code")
    if (code == "") return done("{\"exited\":false}")
    getline out <file; getline err <file; close(file)
    delete running[pid]
    shell("rm " file " " file ".*")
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
        frozen = system("mount -o remount,rw /disk; rm -f /run/frozen")
        return done(1)
    }
    if (command == "guest-fsfreeze-status") return done(frozen ? "\"frozen\"" : "\"thawed\"")
    return failed("this guest knows no such command", "CommandNotFound")
}
BEGIN {
    shell("run() { sh -c \"$(base64 -d $1)\" </dev/null >$1.out 2>$1.err; code=$?")
    shell("for each in $1.out $1.err; do [ ! -s $each ] || base64 -w0 $each; echo; done >$1; echo $code >$1.code; }")
    for (;;) {
        # Without a host at the other end a read returns at once.
        if ((getline request <"/dev/stdin") <= 0) system("sleep 0.2")
        else { print answer(text("execute")); fflush("") }
    }
}
