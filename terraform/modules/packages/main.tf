# Finds the Debian packages of the servers in a directory that `make dist` wrote.

terraform {
  required_version = ">= 1.11"
}

variable "directory" {
  description = "The directory with the packages."
  type        = string

  validation {
    condition     = alltrue([for name in ["control-plane", "node"] : length(fileset(var.directory, "towline-${name}_*.deb")) == 1])
    error_message = "The directory must hold one towline-control-plane and one towline-node package. `make dist` builds them into target/dist."
  }
}

locals {
  paths = { for key, name in { control_plane = "control-plane", node = "node" } :
    key => "${var.directory}/${one(fileset(var.directory, "towline-${name}_*.deb"))}"
  }
}

output "files" {
  description = "The path and SHA-256 digest of the `control_plane` and `node` packages."
  value       = { for key, path in local.paths : key => { path = path, sha256 = filesha256(path) } }
}
