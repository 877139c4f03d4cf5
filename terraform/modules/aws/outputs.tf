output "endpoint" {
  description = "The members' addresses, for the provider's `endpoint`."
  value       = module.core.endpoint
  depends_on = [
    aws_volume_attachment.member,
    aws_iam_role_policy.setup,
    aws_vpc_security_group_ingress_rule.port,
    aws_vpc_security_group_egress_rule.all,
  ]
}

output "operator_secret" {
  description = "The operator secret, for the provider's `token`."
  value       = ephemeral.aws_ssm_parameter.operator.value
  ephemeral   = true
  sensitive   = true
}

output "login_command" {
  description = "A shell command that logs `tow` in as an operator."
  value = join(" ", concat(
    local.aws,
    ["ssm get-parameter --name", aws_ssm_parameter.secret["operator"].name, "--with-decryption --query Parameter.Value --output text"],
    ["| tow login", replace(module.core.endpoint, ",", " ")],
  ))
}

output "security_group_ids" {
  description = "The security groups of `member` and `node` machines, for further rules."
  value       = { for role, group in aws_security_group.machine : role => group.id }
}
