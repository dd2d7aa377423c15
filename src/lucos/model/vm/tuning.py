"""Dedicated cores, huge pages and NUMA nodes: what they take from a host, and which sizes they allow."""

from __future__ import annotations

from lucos.model.vm.hardware import Hardware

CORES, THREADS = "cores", "threads"
PAGE_MIB = {"2M": 2, "1G": 1024}


def pages_resource(size: str) -> str:
    return f"huge-pages:{size}"


def pool_folder(size: str) -> str:
    return f"/sys/kernel/mm/hugepages/hugepages-{PAGE_MIB[size] << 10}kB"


TUNING_HINTS = {
    **dict.fromkeys((CORES, THREADS), "lower cpu, or shared_cores_pct in a host's agent.toml"),
    **{pages_resource(it): f"on a host: echo COUNT >{pool_folder(it)}/nr_hugepages" for it in PAGE_MIB},
}


def tuning_counts(hardware: Hardware, cpu: int, memory_mib: int) -> dict[str, int]:
    """The counted resources of a VM. Cores run out first on a host with SMT, and threads on one without."""
    counts = {}
    if hardware.dedicated_cores:
        counts = {CORES: cpu // (hardware.threads or 1), THREADS: cpu}
    if size := hardware.huge_pages:
        counts[pages_resource(size)] = memory_mib // PAGE_MIB[size]
    return counts


def cell_sizes_mib(hardware: Hardware, memory_mib: int) -> list[int]:
    """The memory of each NUMA node of the guest, in whole pages."""
    cells, page_mib = hardware.numa_nodes or 1, PAGE_MIB.get(hardware.huge_pages or "", 1)
    pages, rest = divmod(memory_mib // page_mib, cells)
    return [(pages + (cell < rest)) * page_mib for cell in range(cells)]


def tuning_fault(hardware: Hardware, cpu: int, memory_mib: int, *, grows: bool) -> tuple[str, str] | None:
    """The key that does not fit the VM's size, and what it needs."""
    if not hardware.tuning:
        return None
    cells, threads = hardware.numa_nodes or 1, hardware.threads or 1
    if grows:
        return hardware.tuning[0], "needs a fixed size: leave out cpu_max and memory_max_mib"
    if hardware.dedicated_cores and threads > 2:
        return "dedicated_cores", f"needs threads = 1 or 2, not {threads}"
    if cpu % (cells * threads):
        return hardware.tuning[-1], f"needs a multiple of {cells * threads} as cpu, not {cpu}"
    if memory_mib % (page_mib := PAGE_MIB.get(hardware.huge_pages or "", 1)):
        return "huge_pages", f"needs a multiple of {page_mib} as memory_mib, not {memory_mib}"
    if memory_mib < cells * page_mib:
        return "numa_nodes", f"needs at least {cells * page_mib} as memory_mib, not {memory_mib}"
    return None
