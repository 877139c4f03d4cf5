data "aws_ami" "machine" {
  filter {
    name   = "image-id"
    values = [var.ami]
  }
  include_deprecated = true
}

locals {
  # EC2 requires a size or a snapshot for each volume of a launch template.
  image_disk_gib = one([
    for mapping in data.aws_ami.machine.block_device_mappings : mapping.ebs["volume_size"]
    if mapping.device_name == data.aws_ami.machine.root_device_name
  ])
}

resource "aws_launch_template" "pool" {
  for_each      = var.pools
  name_prefix   = "${var.name}-${each.key}-"
  image_id      = var.ami
  instance_type = each.value.instance_type
  key_name      = var.key_name
  user_data     = base64encode(module.core.node_groups[each.key].cloud_init)

  iam_instance_profile {
    arn = aws_iam_instance_profile.machine["node"].arn
  }

  network_interfaces {
    associate_public_ip_address = var.public
    security_groups             = [aws_security_group.machine["node"].id]
  }

  block_device_mappings {
    device_name = data.aws_ami.machine.root_device_name
    ebs {
      volume_type = "gp3"
      volume_size = coalesce(each.value.boot_disk_gib, local.image_disk_gib)
      encrypted   = true
    }
  }

  block_device_mappings {
    device_name = "/dev/sdf"
    ebs {
      volume_type           = "gp3"
      volume_size           = each.value.disk_gib
      encrypted             = true
      delete_on_termination = true
    }
  }

  metadata_options {
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  dynamic "cpu_options" {
    for_each = each.value.nested_virtualization ? [true] : []
    content {
      nested_virtualization = "enabled"
    }
  }

  dynamic "instance_market_options" {
    for_each = each.value.spot ? [true] : []
    content {
      market_type = "spot"
    }
  }
}

# The autoscaling hook sets the size and names each instance to remove. A changed template applies
# to new instances only. Scale-in protection does not cover the replacement of an instance that is
# stopped or fails a status check, so that is suspended too. Spot pools need it for reclaimed instances.
resource "aws_autoscaling_group" "pool" {
  for_each                  = var.pools
  name                      = "${var.name}-${each.key}"
  vpc_zone_identifier       = [for zone in coalesce(each.value.zones, keys(var.subnets)) : var.subnets[zone]]
  min_size                  = 0
  max_size                  = each.value.max_size
  desired_capacity          = each.value.min_size
  protect_from_scale_in     = true
  suspended_processes       = each.value.spot ? ["AZRebalance"] : ["AZRebalance", "ReplaceUnhealthy"]
  force_delete              = true
  wait_for_capacity_timeout = "0"

  launch_template {
    id      = aws_launch_template.pool[each.key].id
    version = aws_launch_template.pool[each.key].latest_version
  }

  tag {
    key                 = "Name"
    value               = "${var.name}-${each.key}"
    propagate_at_launch = true
  }

  lifecycle {
    ignore_changes = [desired_capacity]
  }
}
