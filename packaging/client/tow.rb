class Tow < Formula
  desc "Run commands in microVM sandboxes, with your folder synced both ways"
  homepage "@URL@"
  version "@VERSION@"
  license "Apache-2.0"

@ARCHIVES@
  def install
    prefix.install "bin", "share"
  end

  def caveats
    <<~EOS
      Sandboxes run on an x86-64 Linux machine. To set one up over SSH, run:
        tow up --host USER@MACHINE
    EOS
  end

  test do
    system bin/"tow", "doctor", "--self-test"
  end
end
