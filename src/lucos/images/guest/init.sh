#!/bin/sh
# The whole user space of the mini guest: one shell as process 1 (docs: the guest's commands and workloads).
#
# A fork costs several milliseconds of emulated CPU, so everything that repeats uses the shell's builtins:
# `read -t` on a FIFO nobody writes to is the sleep, and /proc gives the clocks.

export PATH=/bin PS1='\h# '
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
exec 8<>/never
# If the host stalls an emulated guest in Linux's pit_calibrate_tsc(), its clock runs up to 80 times too fast.
case $(dmesg) in *'PIT calibration deviates'*) reboot -f ;; esac

name=mini address='' gateway='' hosts='' lan='' workload=idle
# The host describes the VM in the serial number of its machine.
read -r words </sys/class/dmi/id/product_serial
for word in $words; do
    case $word in
        luc.name=*) name=${word#*=} ;;
        luc.address=*) address=${word#*=} ;;
        luc.gateway=*) gateway=${word#*=} ;;
        luc.hosts=*) hosts=${word#*=} ;;
        luc.lan=*) lan=${word#*=} ;;
        luc.workload=*) workload=${word#*=} ;;
    esac
done
echo "$name" >/proc/sys/kernel/hostname
identify() { # a clone gets another name and boot id
    read -r name </proc/sys/kernel/hostname
    read -r boot </proc/sys/kernel/random/boot_id
}
identify
load() { while read -r module; do insmod "/modules/$module"; done <"/modules/$1"; }
load base
[ -z "$address$lan" ] || load network
mount -t vfat -o flush /dev/vda /disk

rest() { read -r -t "$1" _ <&8 || :; } # seconds
clock() { # now_cs: hundredths of a second since boot (1NN - 100: "08" would be octal)
    read -r now_cs _ </proc/uptime
    now_cs=$((${now_cs%.*} * 100 + 1${now_cs#*.} - 100))
}
until_cs() { # sleep until this instant; false when it is past by over 0.1 s
    clock
    left_cs=$(($1 - now_cs))
    if [ $left_cs -ge 100 ]; then rest 1; until_cs "$1"
    elif [ $left_cs -ge 10 ]; then rest 0.$left_cs
    elif [ $left_cs -gt 0 ]; then rest 0.0$left_cs
    else [ $left_cs -gt -10 ]
    fi
}

# Busy for a share of the wall-clock time, in periods of 0.15 s. The shell's own run time, which its kernel
# also counts while the host runs something else, says when the share is used: a starved guest keeps
# wanting the same and saves up no debt. A given number of turns is work: a starved guest takes longer for it.
work_cpu() { # percent, turns (-1: for ever)
    clock; next_cs=$now_cs left=$2
    read -r target_ns _ </proc/self/schedstat
    while [ $left -ne 0 ]; do
        target_ns=$((target_ns + 1500000 * $1)) next_cs=$((next_cs + 15))
        while read -r used_ns _ </proc/self/schedstat; [ "$used_ns" -lt $target_ns ] && [ $left -ne 0 ]; do
            left=$((left - 1))
        done
        until_cs $next_cs || { next_cs=$now_cs; target_ns=$used_ns; }
    done
}

# A job: work and rest by turns, then the guest ends. A second of work are so many turns, about what an
# emulated core makes in one.
turns_per_s=4000
work_steps() { # steps joined by commas
    IFS=,; set -- $1; unset IFS
    for step in "$@"; do
        amount=${step#*:}
        case $step in
            rest:*) rest "$amount" ;;
            *@*) work_cpu "${amount#*@}" $((${amount%@*} * turns_per_s)) ;;
            *) work_cpu 100 $((amount * turns_per_s)) ;;
        esac
    done
    poweroff -f
}

# Rewrites 16 MiB of memory in place, or half of what is free: 64 KiB blocks, a burst every half second.
work_dirty() { # MiB per second
    blocks=$(awk '/^MemAvailable/ { print ($2 < 32768 ? int($2 / 128) + 1 : 256) }' /proc/meminfo)
    while cat /bin/busybox; do :; done 2>/dev/null | dd of=/run/dirty bs=64k count=$blocks iflag=fullblock 2>/dev/null
    clock; next_cs=$now_cs at=0
    while :; do
        left=$((8 * $1)) next_cs=$((next_cs + 50))
        while [ $left -gt 0 ]; do
            [ $at -lt $blocks ] || at=0
            count=$((left < blocks - at ? left : blocks - at))
            dd if=/run/dirty of=/run/dirty bs=64k skip=$at seek=$at count=$count conv=notrunc 2>/dev/null
            left=$((left - count)) at=$((at + count))
        done
        until_cs $next_cs || next_cs=$now_cs
    done
}

work_disk() { # MiB per second: rewrites a file of 1 MiB, down to the disk
    clock; first_cs=$now_cs count=0
    while :; do
        dd if=/bin/busybox of=/disk/load bs=64k count=16 conv=notrunc,fsync 2>/dev/null
        count=$((count + 1))
        until_cs $((first_cs + 100 * count / $1)) || first_cs=$now_cs count=0
    done
}

work_tick() {
    count=0
    clock; next_cs=$now_cs
    while :; do
        count=$((count + 1)) next_cs=$((next_cs + 25))
        read -r up _ </proc/uptime
        echo "tick $count uptime=$up boot=$boot"
        until_cs $next_cs || next_cs=$now_cs
    done
}

number() { # is $1 within $2..$3?
    case $1 in '' | *[!0-9]* | ??????*) return 1 ;; esac
    [ "$1" -ge "$2" ] && [ "$1" -le "$3" ]
}
check_steps() {
    case $1 in *,) return 1 ;; esac
    IFS=,; set -- $1; unset IFS
    for step in "$@"; do
        amount=${step#*:}
        case $step in
            work:*@*) number "${amount%@*}" 1 99999 && number "${amount#*@}" 1 100 || return 1 ;;
            work:* | rest:*) number "$amount" 1 99999 || return 1 ;;
            *) return 1 ;;
        esac
    done
}
check() { # the parts of a workload: true when all are known, else `why` says what is wrong
    [ $# -gt 0 ] || { why="no workload"; return 1; }
    for part in "$@"; do
        case $part in
            idle | tick | blocks) ;;
            cpu:*) number "${part#*:}" 1 100 || { why="cpu takes 1 to 100 percent, not ${part#*:}"; return 1; } ;;
            dirty:*) number "${part#*:}" 1 10000 || { why="dirty takes 1 to 10000 MiB/s, not ${part#*:}"; return 1; } ;;
            disk:*) number "${part#*:}" 1 100 || { why="disk takes 1 to 100 MiB/s, not ${part#*:}"; return 1; } ;;
            ping:*@*) why="ping takes no seconds"; return 1 ;;
            talk:?*@*) why="talk waits 1 to 99 seconds"; number "${part#*@}" 1 99 && check "${part%@*}" || return 1 ;;
            ping:?* | talk:?*) [ -n "$address$lan" ] || { why="$part needs a network"; return 1; } ;;
            work:* | rest:*) check_steps "$part" || { why="not a job: $part"; return 1; } ;;
            *) why="unknown workload $part"; return 1 ;;
        esac
    done
}
jobs_now='' tick_job=''
run() { # a workload: parts joined by +
    all=+$1+ IFS=+; set -- $1; unset IFS
    check "$@" || return 1
    if [ -n "$jobs_now" ]; then
        { kill -9 $jobs_now; wait $jobs_now; } 2>/dev/null
        rm -f /run/dirty /run/peers/*
        jobs_now=''
    fi
    case $all in # the count goes on for as long as every workload has it
        *+tick+*) [ -n "$tick_job" ] || { work_tick >/dev/ttyS0 & tick_job=$!; } ;;
        *) [ -z "$tick_job" ] || { kill -9 $tick_job; wait $tick_job; tick_job=''; } 2>/dev/null ;;
    esac
    for part in "$@"; do
        case $part in
            idle | tick) continue ;;
            blocks) luc-blocks >/dev/ttyS0 & ;;
            cpu:*) work_cpu "${part#*:}" -1 & ;;
            dirty:*) work_dirty "${part#*:}" & ;;
            disk:*) work_disk "${part#*:}" & ;;
            ping:*) work_ping "${part#*:}" & ;;
            talk:*) work_talk "${part#*:}" & ;;
            *) work_steps "$part" & ;;
        esac
        jobs_now="$jobs_now $!"
    done
}
file() { # the file on the disk that a command names
    file=$2
    case $file in '' | */* | .*) return 1 ;; esac
}
flush() { sync && sync /disk; } # on FAT, only an fsync flushes the drive's cache
answer() { # one command line
    identify
    case $1 in
        "workload "*) if run "${1#* }"; then workload=${1#* }; echo "ok workload=$workload"; else echo "error $why"; fi ;;
        ping | "ping "*) read -r up _ </proc/uptime; echo "ok${1#ping} name=$name workload=$workload boot=$boot uptime=$up" ;;
        "write "*) while [ -e /run/frozen ]; do rest 0.1; done
            file $1 && echo "${1#write * }" >"/disk/$file" && flush && echo "ok $file" || echo "error cannot write $file" ;;
        "read "*) file $1 && read -r line <"/disk/$file" && echo "ok $line" || echo "error cannot read $file" ;;
        peers) said=ok
            for peer in /run/peers/*; do
                [ -e "$peer" ] || continue
                until read -r line <"$peer"; do :; done # it is just being written
                said="$said $line;"
            done
            echo "$said" ;;
        sync) flush; echo ok ;;
        hang) kill -STOP $agent; while :; do rest 1000; done ;;
        poweroff) echo "ok poweroff"; poweroff -f ;;
        *) echo "error unknown command $1: workload W, write FILE TEXT, read FILE, peers, sync, ping, hang or poweroff" ;;
    esac
}

[ -z "$address$lan" ] || . /peers.sh
run "$workload" || { echo "lucos-guest: $why" >/dev/ttyS0; workload=idle; }
for input in /sys/class/input/event*; do # the keyboard is one, too
    read -r found <"$input/device/name"
    [ "$found" != 'Power Button' ] || button=/dev/input/${input##*/}
done
{ dd of=/dev/null bs=24 count=1 <&7 2>/dev/null && poweroff -f & } 7<"$button"
while :; do read -r _ && setsid cttyhack sh; done </dev/ttyS0 >/dev/ttyS0 2>&1 & # a shell after Enter

hello() { echo "lucos-guest up name=$name workload=$workload boot=$boot"; }
# A clone begins its workload again.
echo 'echo "${1#*=}" >/proc/sys/kernel/hostname; kill -USR1 1' >/etc/luc-cloned
[ "$workload" = idle ] || trap 'identify; run idle; run "$workload"' USR1

port() { # the device by the name that the host gave it; its name may come after it
    while :; do
        for device in /dev/vport*; do
            read -r found <"/sys/class/virtio-ports/${device##*/}/name" && [ "$found" = "$1" ] && return
        done 2>/dev/null
        rest 0.2
    done
}

hello >/dev/ttyS0
{ port org.qemu.guest_agent.0; exec luc-agent <>"$device" >&0; } &
agent=$!
port org.lucos.guest.0
exec 3<>"$device"
while :; do
    # Without a host at the other end a read returns at once, but a write waits. A signal ends only `wait`.
    hello >&3 &
    wait $! || rest 1
    while read -r line <&3; do answer "$line" >&3; done
done
