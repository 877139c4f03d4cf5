# The bootstrap secrets, and each machine's permissions. The secrets are never in the state.

locals {
  secrets = toset(["member", "node", "operator"])
  roles = {
    member = { secrets = local.secrets, package = "control_plane" }
    node   = { secrets = toset(["node"]), package = "node" }
  }
}

ephemeral "random_password" "secret" {
  for_each = local.secrets
  length   = 48
  special  = false
}

resource "aws_ssm_parameter" "secret" {
  for_each         = local.secrets
  name             = "/towline/${var.name}/${each.key}-secret"
  type             = "SecureString"
  value_wo         = ephemeral.random_password.secret[each.key].result
  value_wo_version = 1
}

ephemeral "aws_ssm_parameter" "operator" {
  arn = aws_ssm_parameter.secret["operator"].arn
}

resource "aws_iam_role" "machine" {
  for_each    = local.roles
  name_prefix = "${var.name}-${each.key}-"
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = "ec2.amazonaws.com" } }]
  })
}

resource "aws_iam_instance_profile" "machine" {
  for_each    = local.roles
  name_prefix = "${var.name}-${each.key}-"
  role        = aws_iam_role.machine[each.key].name
}

resource "aws_iam_role_policy" "setup" {
  for_each = local.roles
  name     = "setup"
  role     = aws_iam_role.machine[each.key].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      { Effect = "Allow", Action = "ssm:GetParameter", Resource = [for role in each.value.secrets : aws_ssm_parameter.secret[role].arn] },
      { Effect = "Allow", Action = "s3:GetObject", Resource = aws_s3_object.package[each.value.package].arn },
    ]
  })
}

resource "aws_iam_role_policy" "autoscale" {
  count = length(var.pools) > 0 ? 1 : 0
  name  = "autoscale"
  role  = aws_iam_role.machine["member"].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      { Effect = "Allow", Action = "autoscaling:DescribeAutoScalingGroups", Resource = "*" },
      {
        Effect   = "Allow"
        Action   = ["autoscaling:SetDesiredCapacity", "autoscaling:TerminateInstanceInAutoScalingGroup"]
        Resource = [for group in aws_autoscaling_group.pool : group.arn]
      },
    ]
  })
}
