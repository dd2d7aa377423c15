"""Divides a quota among autonomous sites, each of which enforces its share alone. Sans-IO.

A share grows only by what no site has reserved. So moving a share takes two steps: the first lowers a share,
and the second raises another share after the first site has confirmed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from lucos.common.errors import Unreachable
from lucos.common.plain import listed
from lucos.environments.accounts import Account, Division, Limits, Quota, Share

UNITS = ("CPUs", "MiB of memory", "GiB of disk")
_UNLIMITED = 2**50


def held_by(site: str, account: Account) -> Account:
    """Give the whole quota to one site, until the quota is divided."""
    if not account.quota.is_limited:
        return replace(account, division=Division())
    limits = Limits(*(limit or 0 for limit in account.quota.limits))
    return replace(account, division=Division(shares={site: Share(limits, limits)}))


def is_frozen(account: Account, promotion: str) -> bool:
    """A promotion may have lost changes of the shares, so none grows until all sites have confirmed them."""
    return account.quota.is_limited and (account.division or Division()).promotion != promotion


def is_outdated(account: Account, promotion: str, generation: int) -> bool:
    behind = account.quota.is_limited and (account.division or Division()).generation < generation
    return behind or is_frozen(account, promotion)


def capped(account: Account, before: Account) -> Account:
    """The account with no larger limit in any site than `before` has."""
    division, shares = account.division or Division(), {}
    for site, share in division.shares.items():
        pairs = zip(share.limits, before.quota_in(site).limits, strict=True)
        limits = Limits(*(new if old is None else min(new, old) for new, old in pairs))
        shares[site] = share._replace(limits=limits)
    return replace(account, division=replace(division, shares=shares))


def divided(
    account: Account, before: Quota | None, sites: Collection[str], used: Mapping[str, Limits]
) -> Account:
    """One step towards the account's weights. `before` is the quota that its shares were made for.

    `used` has the sites that have confirmed these shares. The other sites keep what they have reserved.
    """
    division, names = account.division or Division(), sorted(sites)
    weights = {site: division.weights.get(site, 0) for site in names}
    weights = weights if any(weights.values()) else dict.fromkeys(names, 1)
    shares = {site: division.shares.get(site, Share()) for site in names}
    for index, (field, total) in enumerate(zip(Limits._fields, account.quota.limits, strict=True)):
        old_total = before.limits[index] if before else 0
        limits = {site: _UNLIMITED if old_total is None else it.limits[index] for site, it in shares.items()}
        taken = {site: used[site][index] for site in names if site in used}
        reserved = {site: max(limits[site], taken.get(site, shares[site].reserved[index])) for site in names}
        if total is None:
            limits = reserved = dict.fromkeys(names, 0)
        else:
            silent = {site: limits[site] for site in names if site not in used and limits[site]}
            if sum(silent.values()) > total:
                raise Unreachable(
                    f"the quota of {account.owner} cannot drop to {total} {UNITS[index]}: "
                    f"more is allowed in {listed(silent, 10)}, which cannot be reached",
                    hint="nothing has changed; repeat the command later, or run luc site revoke there",
                )
            if sum((reserved | taken).values()) <= total:
                wanted = _fill(total, weights, reserved | taken)
            else:
                rest = min(total - sum(silent.values()), sum(taken.values()))
                wanted = limits | _apportion(rest, taken)
            free = max(0, total - sum(reserved.values()))
            for site in names:
                limits[site] = min(wanted[site], reserved[site] + free)
                free -= max(0, limits[site] - reserved[site])
        for site, share in shares.items():
            shares[site] = Share(
                share.limits._replace(**{field: limits[site]}),
                share.reserved._replace(**{field: max(limits[site], reserved[site])}),
            )
    return replace(
        account, division=replace(division, shares={k: v for k, v in shares.items() if v != Share()})
    )


def _fill(total: int, weights: Mapping[str, int], floors: Mapping[str, int]) -> dict[str, int]:
    """Divide by the weights, but give no site less than its floor."""
    whole = sum(weights.values())
    fixed = {site: floors[site] for site in weights if floors[site] * whole > total * weights[site]}
    if not fixed:
        return _apportion(total, weights)
    others = {site: weight for site, weight in weights.items() if site not in fixed}
    return fixed | _fill(total - sum(fixed.values()), others, floors)


def _apportion(total: int, weights: Mapping[str, int]) -> dict[str, int]:
    parts, whole = {}, sum(weights.values())
    for site, weight in weights.items():
        parts[site] = weight and total * weight // whole
        total, whole = total - parts[site], whole - weight
    return parts
