# Debian's OpenJDK, at the place where the Eclipse Temurin images have theirs.
packages="openjdk-21-jdk-headless maven p11-kit"
settings='"Cmd":["java","-version"]'
image_path=/opt/java/openjdk/bin:$image_path
variables="JAVA_HOME=/opt/java/openjdk"
test="java /tmp/test/Test.java"

before_packages() {
  # The JDK's installation fails without this directory, which slim images lack.
  mkdir -p /usr/share/man/man1
}

after_packages() {
  mkdir -p /opt/java
  ln -s "/usr/lib/jvm/java-21-openjdk-$(dpkg --print-architecture)" /opt/java/openjdk
  rm -rf /tmp/hsperfdata_root

  # Debian's key store records when each certificate was added. This one has a fixed date.
  SOURCE_DATE_EPOCH=86400 trust extract --overwrite --format=java-cacerts --filter=ca-anchors \
    --purpose=server-auth /etc/ssl/certs/java/cacerts
  chmod 644 /etc/ssl/certs/java/cacerts

  # The archive of classes, which shortens the start, depends on the garbage collector and the heap.
  # Java would choose both by the size of the machine.
  java -Xshare:dump -XX:+UseG1GC -Xmx128m -XX:-UsePerfData >/dev/null
}

select_runtime() {
  keep_glibc
  # shellcheck disable=SC2046
  keep $(files_of openjdk-21-jre-headless | grep -v -e '/man/' -e '^/usr/share/')
  keep /opt/java/openjdk/lib/server/classes.jsa /usr/bin/java
}
