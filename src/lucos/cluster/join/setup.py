"""Writes the keys and the configuration of a first or joining host."""

from __future__ import annotations

import os
import socket
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv4Network, ip_address
from itertools import count
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lucos.cluster import etcd, pki
from lucos.cluster.authorities import parse_authorities, read_authorities
from lucos.cluster.disk_service import IMAGES, SHARED_IMAGES, hypervisor_settings
from lucos.cluster.join import client, host_detection
from lucos.cluster.join.config_files import CONFIG, Draft, finish, unwritable
from lucos.cluster.join.former_cluster import FORMER, check_successor, kept_disks
from lucos.cluster.join.protocol import Greeting, Membership
from lucos.cluster.join.token import Token
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.atomic_files import write_durably
from lucos.common.errors import AlreadyExists, InputError, Refused
from lucos.control.config import (
    STATE_DIR,
    AgentConfig,
    HypervisorConfig,
    Identity,
    Images,
    NetworkConfig,
    RegistryConfig,
    Relay,
    Security,
    dump_config,
    load_config,
)
from lucos.hypervisors.adapters import chosen_driver, find_driver
from lucos.hypervisors.settings import HypervisorSettings
from lucos.images.stores.addresses import SHARED
from lucos.images.stores.packs import link_packs
from lucos.model.host_port import at_port, is_address

# Reserved for benchmarks (RFC 2544), so that no real network has it.
TUNNEL_RANGE = IPv4Network("198.18.0.0/15")

Echo = Callable[[str], None]


class SetupOptions(msgspec.Struct, frozen=True):
    """The user's options for this host. Empty values are detected."""

    node: str = ""
    listen: str = ""
    site: str = ""
    migration_address: str = ""
    storage_address: str = ""
    state_dir: str = STATE_DIR
    lans: tuple[str, ...] = ()
    nat: bool = False
    driver: str = ""
    program: str = ""
    witness: bool = False

    @property
    def addresses(self) -> tuple[str, ...]:
        """All of this host's addresses, the agent's first."""
        known = (self.listen, self.migration_address, self.storage_address)
        return tuple(dict.fromkeys(address for address in known if address))

    @property
    def hypervisor(self) -> HypervisorConfig:
        driver, program = chosen_driver(self.driver, self.program)
        return HypervisorConfig(migration_address=self.migration_address, driver=driver, program=program)

    @property
    def hypervisor_settings(self) -> HypervisorSettings:
        me = Identity(node=self.node, listen=self.listen, state_dir=self.state_dir, witness=self.witness)
        return hypervisor_settings(AgentConfig(me, hypervisor=self.hypervisor))


def member_config(directory: Path) -> AgentConfig | None:
    """The configuration of a host that is a member, else None."""
    finish(directory)
    return load_config(directory / CONFIG) if (directory / CONFIG).exists() else None


def complete(options: SetupOptions, say: Echo = lambda _: None) -> SetupOptions:
    """Fill in the host's name and address, unless the user chose them."""
    host_detection.check_interfaces(read_lans(options.lans).lans.values())
    find_driver(options.hypervisor.driver)
    node = (options.node or host_detection.find_name()).lower()
    pki.check_name(node)
    listen = options.listen
    if not listen:
        listen, others = host_detection.find_address()
        if others:
            say(
                f"other hosts will reach this one at {listen}; --listen chooses {' or '.join(others)} instead"
            )
    return msgspec.structs.replace(options, node=node, listen=listen)


def _network(options: SetupOptions, relay: Relay | None = None) -> NetworkConfig:
    return msgspec.structs.replace(read_lans(options.lans), encrypt="between-sites", relay=relay)


def read_lans(texts: tuple[str, ...]) -> NetworkConfig:
    """Parse options of the form `NAME=INTERFACE`. Raises `InputError`."""
    for text in texts:
        if "=" not in text:
            raise InputError(f"--lan {text}: the LAN's name is missing", hint=f"--lan office={text}")
    lans = dict(text.split("=", 1) for text in texts)
    if len(lans) < len({*texts}):
        raise InputError("--lan gives one LAN two interfaces", hint="name each LAN once")
    try:
        return msgspec.convert({"lans": lans}, NetworkConfig)
    except msgspec.ValidationError:
        hint = "--lan office=eth1; a name has 1 to 10 of a-z, digits and -"
        raise InputError(f"--lan {' --lan '.join(texts)}: not NAME=INTERFACE", hint=hint) from None


def write_files(directory: Path, options: SetupOptions, seeds: tuple[str, ...]) -> Path:
    """Write the files of a host that an administrator sets up by hand; the path of its configuration.

    `directory` may hold copies of another host's ca.pem, ca.key and keyring. Raises `AlreadyExists` when it
    has a configuration.
    """
    target = directory / CONFIG
    if target.exists():
        raise AlreadyExists(f"{target} exists", hint="remove it to set this host up again")
    try:
        if not (directory / "ca.key").exists():
            pki.create_authority(directory)
        pair = pki.issue_certificate(directory, options.node, options.addresses)
        link_certificate(directory, *pair)
        if not (directory / "keyring").exists():
            pki.create_keyring(directory / "keyring")
        files = (directory / "ca.pem", *pair, directory / "keyring")
        config = AgentConfig(
            agent=Identity(node=options.node, listen=options.listen, site=options.site, seeds=seeds),
            security=Security(*map(str, files)),
            hypervisor=options.hypervisor,
            images=Images(address=options.storage_address),
            network=_network(options),
        )
        write_durably(target, dump_config(config).encode())
    except OSError as error:
        raise unwritable(error) from None
    return target


def found(directory: Path, options: SetupOptions) -> AgentConfig:
    """Write the CA, keys and configuration of a new cluster's first host.

    An existing CA or keyring is reused.
    """
    draft = Draft(directory)
    draft.clear()
    for name in ("ca.pem", "ca.key", "keyring"):
        if (directory / name).exists():
            draft.write(name, (directory / name).read_bytes())
    if not (draft.folder / "ca.key").exists():
        pki.create_authority(draft.folder)
    if not (draft.folder / "keyring").exists():
        pki.create_keyring(draft.folder / "keyring")
    key = _own_key(draft)
    certificate = pki.sign_request(draft.folder, key.public_key(), options.node, options.addresses)
    draft.write("host.pem", certificate)
    config = _config(directory, options)
    _share_images(Path(options.state_dir))
    draft.commit(dump_config(config))
    return config


def _share_images(state_dir: Path) -> None:
    """Turn this host's local image store into the cluster's shared store."""
    own, shared = state_dir / IMAGES, state_dir / SHARED_IMAGES
    if own.exists() and not shared.exists():
        own.rename(shared)


def _trash_images(state_dir: Path) -> None:
    """Rename the image store of a cluster that was left by force, so its image names do not carry over.

    Its chunks are hard-linked into the new store: a cluster recreated on another of the old hosts has the
    same images, but only part of their data. In any other cluster, garbage collection removes the links.
    """
    shared = state_dir / SHARED_IMAGES
    if shared.exists():
        names = (shared.with_suffix(f".{number}") for number in count(1))
        shared.rename(next(name for name in names if not name.exists()))
    for former in sorted(state_dir.glob(f"{SHARED_IMAGES}.*/"), key=os.path.getmtime, reverse=True):
        link_packs(former, shared)
    for folder in state_dir.glob(f"{SHARED_IMAGES}.*/chunks/*/"):
        chunks = shared / "chunks"
        for place in (shared, chunks, chunks / folder.name):
            place.mkdir(0o700, exist_ok=True)
        for name in os.listdir(folder):
            with suppress(FileExistsError):
                os.link(folder / name, chunks / folder.name / name)


def enter(directory: Path, options: SetupOptions, place: client.Place, token: Token) -> AgentConfig:
    """Join the cluster that issued the token, and write this host's keys and configuration."""
    greeting, source = client.meet(place, token)
    relay = _relay(options, place, greeting) if options.nat else None
    if relay and not options.listen:
        options = msgspec.structs.replace(
            options, listen=tunnel_address(options.node or host_detection.find_name())
        )
    elif not options.listen:
        # Assume that the address that reached one member works for all.
        options = msgspec.structs.replace(options, listen=source)
    options = complete(options)
    authorities = parse_authorities(greeting.ca.encode())
    refuse_copies(directory, authorities.luc)
    state_dir = Path(options.state_dir)
    heir = check_successor(state_dir, token.authority, authorities.luc, greeting.former)
    draft = Draft(directory)
    # An earlier try may have got a certificate for this key, and with it the name.
    key = _own_key(draft)
    membership = client.join(
        place,
        token,
        greeting,
        key,
        options.node,
        options.addresses,
        nat=options.nat,
        witness=options.witness,
        site=options.site,
    )
    if not heir:
        (state_dir / FORMER).unlink(missing_ok=True)
    _trash_images(state_dir)
    config = _config(directory, options, membership, relay)
    draft.write("ca.pem", membership.ca.encode())
    draft.write("keyring", membership.keyring.encode())
    draft.write("host.pem", membership.certificate.encode())
    if membership.members is not None:
        etcd.use(config, membership.members)
    draft.commit(dump_config(config))
    return config


def needs_certificate(config: AgentConfig) -> bool:
    """Whether the host certificate is invalid or expires soon, which means that renewal has failed."""
    files = KeyFiles(config.security)
    try:
        certificate = files.certificate()
    except (OSError, ValueError):
        return True
    left_s = certificate.not_valid_after_utc.timestamp() - time.time()
    return left_s < pki.LOW_DAYS * 24 * 3600 or not files.authorities().signer_of(certificate)


def enter_again(config: AgentConfig, place: client.Place, token: Token) -> None:
    """Get a new certificate for a member's existing key. Nothing else changes."""
    me = config.agent
    try:
        (key,) = pki.read_keys(Path(config.security.key).read_bytes())
    except (OSError, ValueError):
        raise Refused(
            f"{config.security.key} is lost or damaged, so this host cannot prove that it is {me.node}",
            hint=(
                f"luc cluster leave --force here, luc host rm {me.node} on another host, then luc "
                "cluster join again"
            ),
        ) from None
    greeting, _ = client.meet(place, token)
    more = (config.hypervisor.migration_address, config.images.address)
    addresses = tuple(dict.fromkeys(filter(None, (me.listen, *more))))
    membership = client.join(place, token, greeting, key, me.node, addresses, renews=True, witness=me.witness)
    # The key is unchanged, so only replace the certificate. Its path may be a symlink.
    write_durably(Path(config.security.certificate).resolve(), membership.certificate.encode())


def _relay(options: SetupOptions, place: client.Place, greeting: Greeting) -> Relay:
    """The inviting host, as the relay of a host behind NAT."""
    if not options.site:
        raise InputError(
            "--nat: a host behind NAT needs a site", hint="add --site NAME, the same for all there"
        )
    if options.migration_address or options.storage_address:
        raise InputError(
            "--nat: a host behind NAT has one address",
            hint="leave out --migration-address and --storage-address",
        )
    if options.listen and not (is_address(options.listen) and ip_address(options.listen) in TUNNEL_RANGE):
        raise InputError(
            f"--nat: --listen {options.listen} is the host's address inside the tunnel",
            hint=f"leave it out, or choose one in {TUNNEL_RANGE}",
        )
    try:
        return Relay(greeting.node, socket.gethostbyname(place.host), place.port)
    except OSError:
        raise InputError(
            f"--nat: {place.host} has no IPv4 address", hint="use the relay's IPv4 address"
        ) from None


def tunnel_address(node: str) -> str:
    """Derive a tunnel address from the host name, so retries agree. The cluster rejects a duplicate."""
    return str(TUNNEL_RANGE[1 + zlib.crc32(node.lower().encode()) % (TUNNEL_RANGE.num_addresses - 2)])


def authority_of(config: AgentConfig) -> bytes:
    """The cluster's permanent id: the fingerprint of its first CA."""
    return read_authorities(config.security.ca).luc


def refuse_other(config: AgentConfig, token: Token) -> None:
    """Raise `Refused` if this host belongs to a different cluster than the token."""
    if not read_authorities(config.security.ca).has_or_had(token.authority):
        raise Refused(
            f"this host is {config.agent.node} of another cluster than the one that the token invites to",
            hint="luc cluster leave takes it out of that one; then type luc cluster join again",
        )


def refuse_other_options(config: AgentConfig, options: SetupOptions) -> None:
    """Raise `Refused` for an option that differs from a member's configuration, and so would be ignored."""
    me, anew = config.agent, "luc host drain and luc cluster leave take it out; then it can join again"
    migration, storage = config.hypervisor.migration_address or me.listen, config.images.address or me.listen
    for option, given, current, hint in (
        ("--host", options.node.lower(), me.node, anew),
        ("--site", options.site.lower(), me.site.lower(), "luc host set-site {1}"),
        ("--nat", options.nat, bool(config.network.relay), anew),
        ("--listen", options.listen, me.listen, "luc host readdress {1}"),
        ("--migration-address", options.migration_address, migration, "luc host readdress {0} {1}"),
        ("--storage-address", options.storage_address, storage, "luc host readdress {0} {1}"),
        *(
            ("--lan", device, config.network.lans.get(name), f"luc lan add {name} --interface {{1}}")
            for name, device in read_lans(options.lans).lans.items()
        ),
    ):
        if given and given != current:
            why = f"{me.node} is a member already, and {option} cannot change it"
            raise Refused(why, hint=hint.format(option, given))
    has, wanted = config.hypervisor, options.hypervisor
    if (options.driver or options.program) and (has.driver, has.program) != (wanted.driver, wanted.program):
        raise Refused(
            f"this host is a member with the driver {has.driver} {has.program}".strip(),
            hint="luc host drain and luc cluster leave take it out; then it can join with another",
        )


def check_witness(directory: Path, options: SetupOptions) -> None:
    """Raise `InputError` or `Refused` if this host cannot join as a witness with these options."""
    if options.nat:
        raise InputError(
            "--witness and --nat: the loss of the relay would take two votes at once",
            hint="choose a machine that all hosts reach directly",
        )
    for_vms = {
        "--migration-address": options.migration_address,
        "--storage-address": options.storage_address,
        "--lan": options.lans,
        "--driver": options.driver,
        "--program": options.program,
    }
    if given := [option for option, value in for_vms.items() if value]:
        raise InputError("a witness has no VMs and no images", hint=f"leave out {' and '.join(given)}")
    if (config := member_config(directory)) and not config.agent.witness:
        raise Refused(
            f"{config.agent.node} is a member already, and not a witness",
            hint="luc host drain and luc cluster leave take it out; then it can join as a witness",
        )
    if (key := directory / "ca.key").exists():
        raise Refused(
            f"{key} exists, and a witness must not have a CA key", hint="move it to another machine"
        )
    if kept_disks(Path(options.state_dir)):
        raise Refused(
            f"{options.state_dir} has disks of VMs, which a witness cannot serve",
            hint=f"mv -T {options.state_dir} {options.state_dir}.old keeps them with their images; then "
            "repeat this command. Or join without --witness",
        )


def refuse_copies(directory: Path, luc: bytes) -> None:
    """Raise `Refused` rather than overwrite another CA that was copied here by hand."""
    path = directory / "ca.pem"
    if path.exists() and read_authorities(path).luc != luc:
        raise Refused(f"{path} is the CA of another cluster", hint="move it away, or luc cluster leave")


def _own_key(draft: Draft) -> ec.EllipticCurvePrivateKey:
    path = draft.folder / "host.key"
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), None)
        if isinstance(key, ec.EllipticCurvePrivateKey):
            return key
    except (FileNotFoundError, ValueError):
        pass
    key, text = pki.create_key()
    draft.write("host.key", text)
    return key


def rewrite(directory: Path, config: AgentConfig) -> None:
    """Rewrite the configuration after the registry became shared, and offer this host's images too."""
    folder = Path(config.security.ca).parent
    link_certificate(folder, Path(config.security.certificate), Path(config.security.key))
    images = config.images
    if not images.stores:
        store = f"luc://{at_port(images.address or config.agent.listen, images.port)}?tls={folder}"
        images = msgspec.structs.replace(images, stores=(store,), offer=True)
    path = directory / CONFIG
    write_durably(path.with_suffix(".toml.old"), path.read_bytes())
    write_durably(path, dump_config(msgspec.structs.replace(config, images=images)).encode())


def link_certificate(folder: Path, certificate: Path, key: Path) -> None:
    """Link the host's certificate and key under the names that luc:// stores expect."""
    for file, name in ((certificate, "host.pem"), (key, "host.key")):
        if not (folder / name).exists():
            (folder / name).symlink_to(file.absolute())


def _config(
    directory: Path, options: SetupOptions, membership: Membership | None = None, relay: Relay | None = None
) -> AgentConfig:
    me = Identity(
        node=options.node,
        listen=options.listen,
        site=options.site or (membership.site if membership else ""),
        seeds=membership.seeds if membership else (),
        state_dir=options.state_dir,
        witness=options.witness,
    )
    stores = membership.stores if membership else (SHARED,)
    return AgentConfig(
        agent=me,
        security=Security(*(str(directory / name) for name in ("ca.pem", "host.pem", "host.key", "keyring"))),
        hypervisor=options.hypervisor,
        registry=membership.registry if membership else RegistryConfig(managed=True),
        images=Images(
            stores=stores,
            replicas=membership.replicas if membership else 1,
            offer=stores == (SHARED,) and not options.witness,
            address=options.storage_address,
        ),
        network=_network(options, relay),
    )
