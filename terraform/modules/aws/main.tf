# A cluster on EC2: members with fixed addresses and disks, and an Auto Scaling group for each pool.

terraform {
  required_version = ">= 1.11"
  required_providers {
    aws    = { source = "hashicorp/aws", version = "~> 6.46" }
    random = { source = "hashicorp/random", version = "~> 3.7" }
  }
}

data "aws_region" "current" {}

locals {
  region = data.aws_region.current.region
  aws    = ["aws", "--region", local.region]
}

module "packages" {
  source    = "../packages"
  directory = var.package_directory
}

module "core" {
  source = "../core"

  # A public DNS name resolves to the private address inside the VPC, so the security groups apply.
  members = { for name in keys(var.members) : name => {
    address     = var.public ? aws_eip.member[name].public_dns : aws_network_interface.member[name].private_ip
    data_device = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_${replace(aws_ebs_volume.member[name].id, "-", "")}"
  } }

  # The autoscaling hook relies on nodes being named after their instances.
  node_groups = { for name, pool in var.pools : name => {
    pool            = name
    name_command    = ["cloud-init", "query", "v1.instance_id"]
    address_command = ["cloud-init", "query", var.public ? "ds.meta_data.public_hostname" : "ds.meta_data.local_ipv4"]
    spot_notice     = pool.spot ? "aws" : null
    extra_config    = pool.extra_config
    gpu_devices     = pool.gpu_devices
  } }

  prerequisites = ["awscli"]
  secret_commands = { for role, parameter in aws_ssm_parameter.secret : role => concat(local.aws, [
    "ssm", "get-parameter", "--name", parameter.name, "--with-decryption", "--query", "Parameter.Value", "--output", "text",
  ]) }
  packages = { for key, object in aws_s3_object.package : key => {
    command = concat(local.aws, ["s3", "cp", "s3://${object.bucket}/${object.key}", "-"])
    sha256  = module.packages.files[key].sha256
  } }
  autoscale_script = templatefile("${path.module}/autoscale.sh.tftpl", { region = local.region, cluster = var.name })
}

resource "aws_s3_bucket" "packages" {
  bucket_prefix = "${var.name}-towline-"
  force_destroy = true
}

resource "aws_s3_object" "package" {
  for_each    = module.packages.files
  bucket      = aws_s3_bucket.packages.bucket
  key         = "${each.key}.deb"
  source      = each.value.path
  source_hash = each.value.sha256
}
