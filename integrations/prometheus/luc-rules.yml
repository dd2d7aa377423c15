# Alert rules for the metrics of LUC OS. They expect one LUC, in a job called luc.
# Rules about a VM leave `instance` out, so an alert goes on when the VM moves.
groups:
  - name: luc
    rules:
      - alert: LucHostDown
        expr: >-
          up{job="luc"} == 0 and on () max(up{job="luc"}) == 1
          unless on (site, instance) label_replace(luc_host_asleep == 1, "instance", "$1", "host", "(.*)")
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}{{ $labels.instance }} does not answer"
      # Hosts check tokens in the registry, so without it every scrape fails.
      - alert: LucDown
        expr: absent(up{job="luc"} == 1) or min by (site) (luc_registry_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The registry has no majority, no host can be reached, or the token has expired
      - alert: LucRecordsUnseen
        expr: absent(luc_registry_up) and on () max(up{job="luc"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No host reports the registry, VEs and backups; Prometheus must scrape all hosts
      - alert: LucHypervisorSilent
        expr: luc_host_sample_age_seconds > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}The hypervisor of {{ $labels.instance }} does not answer"
      - alert: LucDiskNearlyFull
        expr: luc_host_condition{kind="disk"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}A drive of {{ $labels.instance }} is nearly full"
      - alert: LucHostCondition
        expr: luc_host_condition{kind!="disk"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}{{ $labels.instance }} has the condition {{ $labels.kind }}; luc doctor says what to do"
      - alert: LucHostClosed
        expr: luc_host_closed == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}{{ $labels.instance }} takes no new VMs; luc doctor says why"
      - alert: LucHostViolation
        expr: luc_host_violation == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}{{ $labels.instance }} stays overloaded, or breaks a rule; luc plan shows a way out"
      - alert: LucVmPaused
        expr: max by (site, ve, vm) (luc_vm_disk_failed + luc_vm_frozen) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}{{ $labels.vm }} stands still for its disk or its lease"
      - alert: LucVmsDown
        expr: >-
          max by (site, ve) (luc_ve_expected_vms)
          > (count by (site, ve) (count by (site, ve, vm) (luc_vm_info{state!="stuck"})) or 0 * max by (site, ve) (luc_ve_expected_vms))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}VMs of {{ $labels.ve }} are lost or stuck"
      - alert: LucVmAtRisk
        expr: max by (site, ve, vm) (luc_vm_at_risk) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}{{ $labels.vm }} is not as safe as its file asks; luc disk ls says why"
      - alert: LucDegraded
        expr: max by (site, part) (luc_degraded) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}Lost redundancy ({{ $labels.part }}); luc alert ls says why"
      - alert: LucSiteFault
        expr: max by (site, kind, subject) (luc_site_fault) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }}: {{ $labels.kind }} ({{ $labels.subject }}); luc alert ls says why"
      - alert: LucBackupTrouble
        expr: max by (site, ve, target) (luc_backup_trouble) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.site }}{{ . }}: {{ end }}The backup of {{ $labels.ve }} to {{ $labels.target }} is old, has failed or is damaged"
