# A Dagmar worker on every Nomad client. See `dagmar help deploy` for the prerequisites.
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

job "dagmar-workers" {
  type        = "system"
  datacenters = var.datacenters

  # A stopped worker's steps are rescheduled on other workers, so replace one at a time.
  update {
    max_parallel = 1
    stagger      = "30s"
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
      driver = "raw_exec"
      # With SIGTERM its steps would keep running unsupervised.
      kill_signal  = "SIGINT"
      kill_timeout = "60s"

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
          "--metrics-listen", "0.0.0.0:7430",
        ], [for url in var.allowed_inputs : "--allow-input=${url}"], [for name in var.namespaces : "--namespace=${name}"], var.extra_args)
      }

      resources {
        cpu    = 1000
        memory = 1024
      }
    }
  }
}
