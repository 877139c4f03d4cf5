FROM eclipse-temurin:21-jdk
WORKDIR /opt/site
COPY . .
RUN javac Site.java && mkdir -p /var/log/site
VOLUME /var/log/site
EXPOSE 8080
CMD java -Dserver.port=${PORT:-8080} Site
