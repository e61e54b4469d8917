# Alert rules for services that use Postrider; see observability.md. All instances of a service report the same queues and
# stores, so the rules take their maximum.
groups:
  - name: postrider
    rules:
      - alert: PostriderNotLive
        expr: postrider_service_live == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "An instance of {{ $labels.service }} needs a restart"
          description: "A part has ended or is stalled. The log of {{ $labels.instance }} has the error."

      - alert: PostriderNotReady
        expr: max by (job, service) (postrider_service_ready) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No instance of {{ $labels.service }} is ready"
          description: "Check the broker and the database. `postrider status` shows the cause."

      - alert: PostriderDegraded
        # The other kinds have their own rules.
        expr: max by (job, service, kind) (postrider_problems{kind=~"broker|store|missing|part|setting"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "An instance of {{ $labels.service }} has a problem of the kind {{ $labels.kind }}"
          description: "`postrider status` shows the instance and the cause."

      - alert: PostriderBacklog
        expr: max by (job, service, queue) (postrider_queue_waiting_messages) > 100
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Messages keep waiting in {{ $labels.queue }}"
          description: "Resume the part if it is paused, or add instances of {{ $labels.service }}."

      - alert: PostriderDeadLetters
        expr: max by (job, service, queue) (postrider_dead_letters) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.queue }} has dead letters: {{ $value }}"
          description: "Redrive or discard them with `postrider dead-letters`."

      - alert: PostriderHandlersFail
        expr: |
          sum by (job, messaging_destination_name)
            (rate(messaging_client_consumed_messages_total{postrider_outcome=~"retried|dead_lettered"}[5m]))
          / sum by (job, messaging_destination_name) (rate(messaging_client_consumed_messages_total[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than a tenth of the deliveries of {{ $labels.messaging_destination_name }} fail"
          description: "The logs and `postrider status` have the errors."

      - alert: PostriderOutboxOld
        expr: max by (job, service) (postrider_outbox_oldest_age_seconds) > 300
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The outbox of {{ $labels.service }} is not published"
          description: "Check that a relay runs, and that the broker accepts messages."

      - alert: PostriderUnpublishedMessages
        expr: max by (job, service) (postrider_outbox_unpublished_messages) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The relay of {{ $labels.service }} has set messages aside"
          description: "Publish or discard them with `postrider messages`."

      - alert: PostriderProjectionFails
        expr: max by (job, service) (postrider_problems{kind="projection"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A projection of {{ $labels.service }} fails"
          description: "`postrider status` shows the event. Correct the handler, or use `postrider projections skip`."

      - alert: PostriderProjectionLag
        expr: max by (job, service, part) (postrider_projection_lag) > 1000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.part }} is far behind"
          description: "Its views are out of date. That is expected during a rebuild."

      - alert: PostriderSagasStuck
        expr: max by (job, service) (postrider_stuck_sagas) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }} has stuck sagas: {{ $value }}"
          description: "`postrider sagas` shows their problems and repairs."

      - alert: PostriderSagaStepFails
        expr: |
          max by (job, service) (postrider_problems{kind="saga"}) > 0
          unless max by (job, service) (postrider_stuck_sagas) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A step of a saga of {{ $labels.service }} keeps failing or needs help"
          description: "`postrider status` shows the saga and the error."

      - alert: PostriderWorkWaits
        # A limit that is always reached also causes this. Exclude such a service, or raise `for`.
        expr: |
          max by (job, service) (postrider_problems{kind="backlog"}) > 0
          unless max by (job, service) (postrider_queue_waiting_messages) > 100
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Work of {{ $labels.service }} keeps waiting"
          description: "A queue is slow, tasks are parked, or no worker can handle a stored task. See `postrider status`."

      - alert: PostriderOutboxWaits
        expr: |
          max by (job, service) (postrider_problems{kind="outbox"}) > 0
          unless max by (job, service) (postrider_outbox_oldest_age_seconds) > 300
          unless max by (job, service) (postrider_outbox_unpublished_messages) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Messages keep waiting in the outbox of {{ $labels.service }}"
          description: "The relay is slow, or the messages belong to an absent tenant. See `postrider status`."

      - alert: PostriderScheduleProblem
        expr: max by (job, service) (postrider_problems{kind="schedule"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A schedule of {{ $labels.service }} does not run as defined"
          description: "`postrider status` shows the schedule and the cause."

      - alert: PostriderPaused
        expr: max by (job, service) (postrider_problems{kind="paused"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "A part of {{ $labels.service }} is still paused"
          description: "`postrider status` shows the command that resumes it."
