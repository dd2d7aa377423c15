/* A QEMU plugin that keeps nested guests from aborting the emulator.
 *
 * QEMU 10.0 raises a virtual interrupt without its global lock when a guest writes CR8 (helper_write_crN),
 * and fails an assertion. UEFI firmware writes CR8 at each timer tick. This plugin takes the lock.
 */
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>

typedef void (*Handler)(void *cpu, int mask);

bool bql_locked(void);
void bql_lock_impl(const char *file, int line);
void bql_unlock(void);
void tcg_handle_interrupt(void *cpu, int mask);
Handler *cpus_get_accel(void);
void qemu_plugin_register_vcpu_init_cb(uint64_t id, void (*callback)(uint64_t id, unsigned cpu));

int qemu_plugin_version = 2;

static void handle_with_lock(void *cpu, int mask)
{
    if (bql_locked()) {
        tcg_handle_interrupt(cpu, mask);
        return;
    }
    fputs("cr8_lock: took the lock\n", stderr);
    bql_lock_impl(__FILE__, __LINE__);
    tcg_handle_interrupt(cpu, mask);
    bql_unlock();
}

void replace_handler(uint64_t id, unsigned cpu)
{
    Handler *slot = cpus_get_accel(); /* AccelOpsClass has no public header */
    while (*slot != tcg_handle_interrupt && *slot != handle_with_lock)
        slot++;
    *slot = handle_with_lock;
}

int qemu_plugin_install(uint64_t id, const void *info, int argc, char **argv)
{
    qemu_plugin_register_vcpu_init_cb(id, replace_handler);
    return 0;
}
