# A Dagmar worker on every Nomad client. See `dagmar help cluster-setup` for the prerequisites.
variable "datacenters" {
  type    = list(string)
  default = ["dc1"]
}

variable "coordinator" {
  type        = string
  description = "HOST:PORT of the coordinator"
}

variable "task_user" {
  type        = string
  default     = "nobody"
  description = "User that steps run as; it cannot read the worker's key"
}

variable "namespaces" {
  type        = list(string)
  default     = []
  description = "Dagmar namespaces to which the workers are dedicated; by default they serve all"
}

variable "extra_args" {
  type        = list(string)
  default     = []
  description = "Further flags of the workers, such as --allow-write=ml:/mnt/models"
}

variable "allowed_inputs" {
  type        = list(string)
  default     = []
  description = "Bucket prefixes that steps can read as inputs, such as s3://BUCKET/PREFIX"
}

variable "cache_size" {
  type        = string
  default     = "20GB"
  description = "Disk space for cached files"
}

variable "environment" {
  type        = map(string)
  default     = {}
  description = "Environment variables that are not secret. Workers need none for the cluster's store"
}

variable "memory_mb" {
  type        = number
  default     = 4096
  description = "Memory that each worker offers to its steps"
}

variable "cpu_mhz" {
  type        = number
  default     = 1000
  description = "CPU time that Nomad reserves for each worker. Steps can also use what is idle"
}

variable "drain_seconds" {
  type        = number
  default     = 600
  description = "Time for steps to finish in a job update or a node drain. The clients' max_kill_timeout must cover it"
}

variable "stop_seconds" {
  type        = number
  default     = 20
  description = "Time for unfinished steps to exit and store a checkpoint, after drain_seconds"
}

locals {
  # The daemon shares the task's memory limit with the steps.
  daemon_memory_mb = 512
  # The last reports and logs take up to 10 seconds. Nomad silently cuts the sum to the client's
  # max_kill_timeout, whose default is only 30 seconds.
  kill_seconds = var.drain_seconds + var.stop_seconds + 10
}

job "dagmar-workers" {
  type        = "system"
  datacenters = var.datacenters

  # A stopped worker's steps are rescheduled on other workers, so replace one at a time.
  update {
    max_parallel      = 1
    stagger           = "30s"
    healthy_deadline  = "${local.kill_seconds + 300}s"
    progress_deadline = "${local.kill_seconds + 600}s"
  }

  group "worker" {
    network {
      port "metrics" {
        static = 7430
      }
    }

    # For Prometheus. The check is of liveness: a worker waits for a coordinator that is down.
    service {
      name     = "dagmar-worker"
      port     = "metrics"
      provider = "nomad"

      check {
        type     = "http"
        path     = "/healthz"
        interval = "10s"
        timeout  = "5s"
      }
    }

    restart {
      attempts = 10
      interval = "10m"
      delay    = "5s"
      mode     = "delay"
    }

    task "worker" {
      # Steps run as processes of the host, with the programs that are installed there.
      driver       = "raw_exec"
      kill_signal  = "SIGTERM"
      kill_timeout = "${local.kill_seconds}s"

      config {
        command = "/usr/bin/dagmar"
        args = concat([
          "worker",
          "--join", var.coordinator,
          "--name", "${node.unique.name}",
          "--data", "/var/lib/dagmar-worker",
          "--task-user", var.task_user,
          "--token-file", "/etc/dagmar/token",
          "--cache-size", var.cache_size,
          "--resource", "memory=${var.memory_mb}MiB",
          "--drain-timeout", "${var.drain_seconds}s",
          "--stop-timeout", "${var.stop_seconds}s",
          "--metrics-listen", "0.0.0.0:7430",
        ], [for url in var.allowed_inputs : "--allow-input=${url}"], [for name in var.namespaces : "--namespace=${name}"], var.extra_args)
      }

      env = var.environment

      # Secrets for --secret, and credentials for allowed_inputs.
      template {
        destination = "secrets/environment"
        perms       = "0600"
        env         = true
        # Otherwise a change would restart all allocations at once. Use `nomad job restart`.
        change_mode = "noop"
        data        = <<-END
          {{ if nomadVarExists "nomad/jobs/dagmar-workers" }}
          {{ with nomadVar "nomad/jobs/dagmar-workers" }}{{ range .Tuples }}
          {{ .K }}={{ .V | toJSON }}
          {{ end }}{{ end }}
          {{ end }}
        END
      }

      resources {
        cpu    = var.cpu_mhz
        memory = var.memory_mb + local.daemon_memory_mb
      }
    }
  }
}
