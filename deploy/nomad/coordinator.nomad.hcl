# One or three Dagmar coordinators. See `dagmar help cluster-setup` for the prerequisites.
variable "datacenters" {
  type    = list(string)
  default = ["dc1"]
}

variable "image" {
  type        = string
  description = "Image built from the `coordinator` target of deploy/docker/Dockerfile"
}

variable "members" {
  type        = list(string)
  default     = []
  description = "HOST:PORT of each of three coordinators; empty for a single coordinator"
}

variable "store" {
  type        = string
  default     = ""
  description = "Object store URL, such as s3://BUCKET/PREFIX; required with three coordinators"
}

variable "environment" {
  type        = map(string)
  default     = {}
  description = "Environment variables that are not secret, such as AWS_REGION and AWS_ENDPOINT_URL"
}

variable "memory_mb" {
  type        = number
  default     = 2048
  description = "Memory of each coordinator"
}

variable "extra_args" {
  type        = list(string)
  default     = []
  description = "Further flags of the coordinators, such as --keep-runs=30d"
}

variable "watched_prefixes" {
  type        = list(string)
  default     = []
  description = "Prefixes that pipelines can watch for new objects, such as s3://BUCKET/PREFIX"
}

variable "sso" {
  type        = string
  default     = ""
  description = "Identity providers for single sign-on, as a template of the file of --sso"
}

locals {
  alone   = ["coordinator", "--data", "/data", "--listen", "0.0.0.0:7420"]
  members = length(var.members) > 0 ? ["--members", join(",", var.members)] : []
  store   = var.store != "" ? ["--store", var.store] : []
  watched = [for url in var.watched_prefixes : "--allow-input=${url}"]
  sso     = var.sso != "" ? ["--sso", "$${NOMAD_SECRETS_DIR}/sso.toml"] : []
}

job "dagmar-coordinator" {
  type        = "service"
  datacenters = var.datacenters

  group "coordinator" {
    # Each member has its log on one host, in this volume.
    count = max(1, length(var.members))

    constraint {
      operator = "distinct_hosts"
      value    = "true"
    }

    volume "data" {
      type      = "host"
      source    = "dagmar"
      read_only = false
    }

    network {
      port "dagmar" {
        static = 7420
      }
    }

    service {
      name     = "dagmar"
      port     = "dagmar"
      provider = "nomad"

      check {
        type            = "http"
        protocol        = "https"
        tls_skip_verify = true
        path            = "/readyz"
        interval        = "10s"
        timeout         = "5s"
      }
    }

    # Update one at a time, and wait until each is a voter and has caught up. No canaries: the old
    # process must release its log before the new one can open it.
    update {
      max_parallel      = 1
      canary            = 0
      health_check      = "checks"
      healthy_deadline  = "10m"
      progress_deadline = "15m"
    }

    restart {
      attempts = 10
      interval = "10m"
      delay    = "5s"
      mode     = "delay"
    }

    task "coordinator" {
      driver       = "docker"
      kill_timeout = "30s"

      config {
        image        = var.image
        network_mode = "host"
        args         = concat(local.alone, local.members, local.store, local.watched, local.sso, var.extra_args)
      }

      env = var.environment

      # The store's credentials. Unlike `env`, a Nomad Variable is hidden from readers of the job.
      template {
        destination = "secrets/environment"
        perms       = "0600"
        env         = true
        # Otherwise a change would restart all allocations at once. Use `nomad job restart`.
        change_mode = "noop"
        data        = <<-END
          {{ if nomadVarExists "nomad/jobs/dagmar-coordinator" }}
          {{ with nomadVar "nomad/jobs/dagmar-coordinator" }}{{ range .Tuples }}
          {{ .K }}={{ .V | toJSON }}
          {{ end }}{{ end }}
          {{ end }}
        END
      }

      dynamic "template" {
        for_each = compact([var.sso])

        content {
          data        = template.value
          destination = "secrets/sso.toml"
        }
      }

      volume_mount {
        volume      = "data"
        destination = "/data"
      }

      resources {
        cpu    = 1000
        memory = var.memory_mb
      }
    }
  }
}
