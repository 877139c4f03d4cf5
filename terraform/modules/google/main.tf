# A cluster on Compute Engine: members with fixed addresses and disks, and a managed instance group
# for each pool. Google's Debian images have no cloud-init, so machines run a startup script.

terraform {
  required_version = ">= 1.11"
  required_providers {
    google = { source = "hashicorp/google", version = "~> 7.33" }
    random = { source = "hashicorp/random", version = "~> 3.7" }
  }
}

module "packages" {
  source    = "../packages"
  directory = var.package_directory
}

module "core" {
  source = "../core"

  members = { for name in keys(var.members) : name => {
    address     = google_compute_address.member[name].address
    data_device = "/dev/disk/by-id/google-towline"
  } }

  node_groups = { for name, pool in var.pools : name => {
    pool            = name
    name_command    = ["hostname", "--short"]
    address_command = ["sh", "-c", "hostname --all-ip-addresses | cut -d ' ' -f 1"]
    spot_notice     = pool.spot ? "google" : null
    extra_config    = pool.extra_config
  } }

  secret_commands = { for role, secret in google_secret_manager_secret.secret : role => [
    "gcloud", "secrets", "versions", "access", "latest", "--project", var.project, "--secret", secret.secret_id,
  ] }
  packages = { for key, object in google_storage_bucket_object.package : key => {
    command = ["gcloud", "storage", "cat", "gs://${object.bucket}/${object.name}"]
    sha256  = module.packages.files[key].sha256
  } }
}

resource "random_id" "bucket" {
  prefix      = "${var.name}-towline-"
  byte_length = 8
}

resource "google_storage_bucket" "packages" {
  project                     = var.project
  name                        = random_id.bucket.hex
  location                    = var.region
  uniform_bucket_level_access = true
  public_access_prevention    = "enforced"
  force_destroy               = true
}

resource "google_storage_bucket_object" "package" {
  for_each = module.packages.files
  bucket   = google_storage_bucket.packages.name
  name     = "${each.key}-${each.value.sha256}.deb"
  source   = each.value.path
}
