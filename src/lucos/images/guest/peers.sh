# What guests with a network interface do more: addresses and names, and workloads that keep trying a peer.

# Without an IPv6 address it would only send multicasts, which wake the QEMU of every other guest.
# With one, the check for duplicates would keep it from the guest for up to 2 s.
case $address in
    *:*) echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad ;;
    ?*) echo 1 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6 ;;
esac
ip link set lo up
ip link set eth0 up
echo "127.0.0.1 localhost" >/etc/hosts
IFS=,
for one in $address; do ip address add "$one" dev eth0; done
if [ -n "$gateway" ]; then ip route add default via "$gateway"; echo "nameserver $gateway" >/etc/resolv.conf; fi
for one in $hosts; do # NAME:FIRST:COUNT:ADDRESS, names and addresses counting on from there; FIRST "": no number
    IFS=:; set -- $one
    IFS=.; set -- "$1" "$2" "$3" $4
    number=$2 at=$((($6 << 8) + $7))
    while [ $((at - ($6 << 8) - $7)) -lt "$3" ]; do
        echo "$4.$5.$((at >> 8)).$((at & 255)) $1$number"
        at=$((at + 1)) number=${number:+$((number + 1))}
    done
    IFS=,
done >>/etc/hosts
unset IFS
if [ -n "$lan" ]; then # dhcp, or ADDRESS/PREFIX,GATEWAY; it is the last interface
    device=eth0
    [ -z "$address" ] || device=eth1
    ip link set $device up
    cat >/run/dhcp <<'END'
#!/bin/sh
case $1 in bound | renew)
    ip address replace "$ip/$mask" dev "$interface"
    [ -z "$router" ] || ip route replace default via "${router%% *}" dev "$interface" ;;
esac
END
    chmod +x /run/dhcp
    if [ "$lan" = dhcp ]; then udhcpc -i $device -s /run/dhcp -A 2 -f >/dev/null 2>&1 &
    else
        ip address add "${lan%,*}" dev $device
        case $lan in */32,?*) ip route replace "${lan#*,}" dev $device ;; esac
        [ -z "${lan#*,}" ] || ip route replace default via "${lan#*,}" dev $device
    fi
fi
nc -ll -p 7 -e /bin/cat 2>/dev/null & # says everything back
luc-echo &

heard() { # one more answer; how many there were and the longest time without any
    clock
    [ $((now_cs - since_cs)) -le $longest_cs ] || longest_cs=$((now_cs - since_cs))
    since_cs=$now_cs count=$((count + 1))
    echo "$1 answers=$count longest_ms=${longest_cs}0 $2" >"/run/peers/$1"
}
begin() { # the file for what comes back
    count=0 longest_cs=0 back=/run/peers/.$1
    rm -f "$back"
    mkfifo "$back"
}

# Answers to ten pings a second. The reader is this shell, so that nothing goes on when it is killed.
work_ping() { # peer
    begin "ping:$1"
    ping -i 0.1 "$1" >"$back" 2>&1 &
    clock; since_cs=$now_cs
    while read -r _ what _; do
        [ "$what" != bytes ] || heard "ping:$1" ok
    done <"$back"
}

# One connection on which every number must come back, in order. A peer that is still booting is waited for.
work_talk() { # peer, or peer@seconds between two numbers
    case $1 in *@*) set -- "${1%@*}" "${1#*@}" ;; esac
    trap '' PIPE
    begin "talk:$1"
    mkfifo "$back.to" 2>/dev/null
    while [ $count = 0 ]; do
        nc "$1" 7 <"$back.to" >"$back" 2>/dev/null &
        exec 5>"$back.to" 6<"$back"
        clock; since_cs=$now_cs
        while echo $((count + 1)) >&5 && read -r said <&6; do
            [ "$said" = $((count + 1)) ] || break
            heard "talk:$1" ok
            rest "${2:-0.1}"
        done
        exec 5>&- 6<&-
        [ $count != 0 ] || rest "${2:-0.5}"
    done
    echo "talk:$1 answers=$count longest_ms=${longest_cs}0 broken: '$said' after $count" >"/run/peers/talk:$1"
}
