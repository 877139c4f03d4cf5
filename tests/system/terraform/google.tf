# A caller of the Google Cloud module, for validation.

variable "package_directory" {
  type = string
}

module "cluster" {
  source            = "../modules/google"
  name              = "towline"
  project           = "example"
  region            = "europe-west4"
  network           = "default"
  subnetwork        = "default"
  client_cidrs      = ["10.8.0.0/24"]
  package_directory = var.package_directory
  members           = { for zone in ["a", "b", "c"] : "cp-${zone}" => { zone = "europe-west4-${zone}" } }
  pools = {
    cpu = { machine_type = "n2-standard-16", size = 2 }
    gpu = { machine_type = "n1-standard-8", size = 1, spot = true, gpus = { type = "nvidia-tesla-t4", count = 1 } }
  }
}
