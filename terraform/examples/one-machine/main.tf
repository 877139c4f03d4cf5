# A member and a node on one existing machine, and a project with a quota.

terraform {
  required_version = ">= 1.11"
  required_providers {
    towline = { source = "towline.local/towline/towline" }
  }
}

variable "address" {
  description = "The machine's host name or IPv4 address."
  type        = string
}

variable "ssh_host_key" {
  description = "The machine's public SSH key, such as the text of /etc/ssh/ssh_host_ecdsa_key.pub."
  type        = string
}

variable "ssh_user" {
  description = "root, or a user with passwordless sudo. The key comes from the SSH agent."
  type        = string
  default     = "root"
}

variable "secrets" {
  description = "The three bootstrap secrets, each from `openssl rand -hex 32`."
  type        = object({ member = string, node = string, operator = string })
  ephemeral   = true
  sensitive   = true
}

variable "package_directory" {
  description = "The directory with the Debian packages from `make dist`."
  type        = string
  default     = "../../../target/dist"
}

# Either of these, in terraform.tfvars:
#
#   cloud_hypervisor = { file = "cloud-hypervisor-static" }
#   cloud_hypervisor = { url = "https://files.example.com/cloud-hypervisor-static", sha256 = "..." }
variable "cloud_hypervisor" {
  description = "Cloud Hypervisor's static binary, the VMM that Towline is designed for. Without it, nodes use QEMU."
  type        = object({ file = optional(string), url = optional(string), sha256 = optional(string) })
  default     = null
}

variable "allow_emulation" {
  description = "Lets the node run without KVM. Its sandboxes are then slow, and not a security boundary."
  type        = bool
  default     = false
}

module "cluster" {
  source            = "../../modules/machines"
  members           = { cp1 = { address = var.address } }
  nodes             = { node1 = { address = var.address, extra_config = var.allow_emulation ? "accel = \"auto\"" : "" } }
  package_directory = var.package_directory
  cloud_hypervisor  = var.cloud_hypervisor
  secrets           = var.secrets
  ssh_user          = var.ssh_user
  ssh_host_keys     = { (var.address) = var.ssh_host_key }
}

provider "towline" {
  endpoint = module.cluster.endpoint
  token    = var.secrets.operator
}

resource "towline_project" "team" {
  name = "team"
}

resource "towline_quota" "team" {
  project   = towline_project.team.name
  sandboxes = 20
}

output "login_command" {
  description = "Logs `tow` in as an operator. It reads the operator secret from standard input."
  value       = "tow login ${module.cluster.endpoint}"
}
